"""Decides whether a copy is of the disk that it will overwrite, and whose identity prevails."""

from ....backup.catalog import Catalog
from ....backup.destination import Image
from ....backup.restore.selection import yields_identity
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....disks.identity.identities import identity_of
from ....state.store import StateReader


class IdentityMatch:
    """How a copy relates to a disk of the config, according to the state right now."""

    def __init__(self, config: Config, disk: str, copy: Image) -> None:
        """Blocking. Raises StateError."""
        self._settings = config.disks[disk]
        self._disk = disk
        self._copy = copy
        self._records = load_records(StateReader(config.server.state_dir))
        self._record = self._records.get(disk, IdentityRecord())

    @property
    def is_own(self) -> bool:
        """Whether the copy has the identity that the disk had at the time."""
        return self._record.had_seed(self._copy.seed, self._copy.manifest.time_s)

    @property
    def is_of_earlier_disk(self) -> bool:
        """Whether the disk was created empty in place of the one that the copy is of."""
        if not self._record.began_empty:
            return False
        copies = Catalog([self._copy.backup], self._records).copies(self._disk, self._settings.path)
        return any(earlier.disk == self._copy.disk for earlier in copies.earlier)

    @property
    def yields_if_recreated(self) -> bool:
        """Whether the disk takes the copy's identity if its image is missing."""
        return yields_identity(self._disk, self._records, self._copy)

    def describe_former_identity(self) -> str:
        record = self._copy.backup.records[self._copy.disk]
        identity = identity_of(self._disk, record, self._settings)
        return f"its former serial number {identity.serial} and WWN {identity.logical_unit_name}"
