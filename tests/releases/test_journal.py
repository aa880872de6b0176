"""The journal that a killed server of a release has left is applied after an upgrade.

`journal.tar.xz` has a child of 4 MiB, whose parent is filled with 200. A host made the first of
`WRITES`, flushed, and made the others. The server was then killed with SIGKILL. The journal has
records in both halves, and of both kinds.
"""

from pathlib import Path

from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import KIB, MIB
from tests.support.storage.vhdx_disks import differing, fill, read
from tests.support.system.archives import unpack

ARCHIVE = Path(__file__).parent / "eb8296e2/journal.tar.xz"
WRITES = [
    (0, fill(1, 512 * KIB)),
    (MIB, fill(2, 8 * KIB)),
    (MIB, fill(3, 4 * KIB)),
    (3 * MIB, fill(4, 4 * KIB)),
    (3 * MIB + 4 * KIB, fill(0, 4 * KIB)),
]


async def test_unflushed_writes_of_a_killed_release_are_recovered(tmp_path):
    expected = bytearray(fill(200, 4 * MIB))
    for offset_bytes, data in WRITES:
        expected[offset_bytes : offset_bytes + len(data)] = data
    unpack(ARCHIVE, tmp_path)
    async with open_image(tmp_path / "child.vhdx", read_only=False) as disk:
        assert not disk.has_lost_writes
        assert differing(await read(disk, 0, 4 * MIB), expected) == []
    assert not (tmp_path / "child.vhdx.journal").exists()
