"""Creating VHDX files: their metadata, impossible sizes, and interrupted creation."""

from uuid import UUID

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.blocks.chain import ParentPaths
from pyiscsi_target.storage.vhdx.create import NewDisk, ParentLink, create_vhdx
from pyiscsi_target.storage.vhdx.disk import open_vhdx
from pyiscsi_target.storage.vhdx.format import HEADER_OFFSETS, MIB, TIB, FileIdentifier
from pyiscsi_target.storage.vhdx.header import read_headers
from pyiscsi_target.storage.vhdx.metadata import read_metadata, read_regions
from tests.support.storage.recording_file import RecordingFile

LINK = ParentLink(UUID(int=5), ParentPaths((".\\p.vhdx", "p"), ("C:\\p.vhdx",)))


def created(disk):
    file = RecordingFile()
    create_vhdx(file, disk)
    assert not file.changes  # everything is durable
    return file


def test_new_file_has_the_requested_metadata():
    disk = NewDisk(5 * MIB, ImageKind.DIFFERENCING, 2 * MIB, 4096, parent=LINK, disk_id=UUID(int=9))
    file = created(disk)
    creator = FileIdentifier.unpack(file.content).creator.decode("utf-16-le")
    assert creator.startswith("pyiscsi-target ")
    headers = read_headers(file)
    regions = read_regions(file, headers.current)
    metadata = read_metadata(file, regions.metadata)
    assert (metadata.disk_bytes, metadata.block_bytes) == (5 * MIB, 2 * MIB)
    assert (metadata.logical_sector_bytes, metadata.physical_sector_bytes) == (4096, 4096)
    assert metadata.disk_id == UUID(int=9)
    assert metadata.has_parent
    assert not metadata.leave_block_allocated
    assert metadata.parent_linkages == (UUID(int=5),)
    assert metadata.parent_paths == ParentPaths((".\\p.vhdx",), ("C:\\p.vhdx",))
    assert metadata.locator["parent_linkage"] == "{00000000-0000-0000-0000-000000000005}"


@pytest.mark.parametrize(
    ("block_bytes", "log_mib"), [(MIB, 4), (8 * MIB, 4), (32 * MIB, 1), (256 * MIB, 1)]
)
def test_small_blocks_have_a_larger_log(block_bytes, log_mib):
    file = created(NewDisk(MIB, block_bytes=block_bytes))
    assert read_headers(file).current.log_length == log_mib * MIB
    open_vhdx(file)


@pytest.mark.parametrize(
    ("disk", "match"),
    [
        (NewDisk(0), "the size 0"),
        (NewDisk(64 * TIB + 512), "at most 64 TiB"),
        (NewDisk(513), "multiple of the sector size"),
        (NewDisk(512, logical_sector_bytes=4096), "multiple of the sector size"),
        (NewDisk(MIB, block_bytes=3 * MIB), "power of 2"),
        (NewDisk(MIB, block_bytes=512 * MIB), "power of 2"),
        (NewDisk(MIB, block_bytes=MIB // 2), "power of 2"),
        (NewDisk(MIB, logical_sector_bytes=1024), "neither 512 nor 4096"),
        (NewDisk(MIB, ImageKind.DIFFERENCING), "must have a parent"),
        (NewDisk(MIB, parent=LINK), "other disks must not"),
    ],
)
def test_invalid_parameters_are_rejected_before_writing(disk, match):
    file = RecordingFile()
    with pytest.raises(StorageError, match=match) as caught:
        create_vhdx(file, disk)
    assert caught.value.fault is StorageFault.INVALID
    assert file.content == b""


def test_an_incomplete_file_is_not_a_vhdx_file():
    class Watched(RecordingFile):
        def flush_blocking(self):
            states.extend(self.random_states(5))
            super().flush_blocking()

    states: list[bytes] = []
    create_vhdx(Watched(), NewDisk(3 * MIB, ImageKind.FIXED, MIB, log_bytes=MIB))
    opened = 0
    for content in states:
        try:
            open_vhdx(RecordingFile(content))
        except StorageError:
            continue
        opened += 1
    assert opened < len(states) // 2  # only states of the last flush can be complete


def test_both_headers_have_the_same_write_guids():
    """Children of a new disk then still match it if one of its headers is damaged."""
    whole, found = created(NewDisk(8 * MIB)), set()
    for damaged in HEADER_OFFSETS:
        content = bytearray(whole.killed())
        content[damaged] ^= 1
        header = read_headers(RecordingFile(bytes(content))).current
        found.add((header.data_write_guid, header.file_write_guid))
    assert len(found) == 1
