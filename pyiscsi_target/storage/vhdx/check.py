"""Check an open VHDX file for damage and unused space, and repair it."""

from ..base import Finding, Fix
from .format import MIB
from .header import damaged_headers
from .journal.recovery import LOST_WRITES
from .metadata import damaged_region_tables
from .replay import OverlaidFile
from .tables import Tables


def findings(tables: Tables) -> list[Finding]:
    """Return the problems that did not prevent opening the image. Raises StorageError."""
    damaged = {
        "header": damaged_headers(tables.file),
        "region table": damaged_region_tables(tables.file),
    }
    found = [
        Finding(f"the {name} at byte {offset} is damaged, but its copy is intact", Fix.REPAIR)
        for name, offsets in damaged.items()
        for offset in offsets
    ]
    if tables.space.unused_bytes >= MIB:
        text = f"the file has {tables.space.unused_bytes // MIB} MiB of unused space"
        found.append(Finding(text, Fix.COMPACT))
    if isinstance(tables.file, OverlaidFile):
        text = "the log contains changes that have not been replayed"
        found.append(Finding(text, Fix.REPAIR))
    if tables.pending.blocks:
        text = "the journal contains writes that have not been applied"
        found.append(Finding(text, Fix.REPAIR))
    if tables.has_lost_writes:
        found.append(Finding(LOST_WRITES, Fix.REPAIR))
    return found


async def repair(tables: Tables) -> None:
    """Rewrite both headers, and restore a damaged region table from its copy.

    The log was already replayed when the file was opened. Raises StorageError.
    """
    await tables.headers.update()
    for offset, table in damaged_region_tables(tables.file).items():
        await tables.file.write(offset, (table,))
    await tables.file.flush()
