"""Checking and repairing VHDX files."""

from pyiscsi_target.storage.base import Fix
from pyiscsi_target.storage.vhdx.format import HEADER_OFFSETS, REGION_TABLE_OFFSETS
from tests.support.storage.images import MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhdx_disks import fill, new_file, open_disk, read, reopened, write


async def test_check_finds_damage_and_repair_fixes_it():
    file = new_file()
    disk = open_disk(file)
    assert await disk.findings() == []
    await write(disk, 0, fill(1, 512))
    await disk.close()
    content = bytearray(file.killed() + bytes(2 * MIB))
    for offset in (HEADER_OFFSETS[1], REGION_TABLE_OFFSETS[1]):
        content[offset] ^= 1
    file = RecordingFile(bytes(content))
    disk = open_disk(file)
    assert [(finding.fix, finding.text) for finding in await disk.findings()] == [
        (Fix.REPAIR, "the header at byte 131072 is damaged, but its copy is intact"),
        (Fix.REPAIR, "the region table at byte 262144 is damaged, but its copy is intact"),
        (Fix.COMPACT, "the file has 2 MiB of unused space"),
    ]
    await disk.repair()
    assert [finding.fix for finding in await disk.findings()] == [Fix.COMPACT]
    assert await read(disk, 0, 512) == fill(1, 512)
    await disk.close()
    disk = reopened(file.killed())
    await write(disk, MIB, fill(2, 512))
    left = RecordingFile(disk.file.killed(), read_only=True)
    found = await open_disk(left).findings()
    assert [finding.text for finding in found if finding.fix is Fix.REPAIR] == [
        "the log contains changes that have not been replayed"
    ]
