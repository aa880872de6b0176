"""Every kind of image file behaves the same."""

import os

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.blocks.image_file import ImageFile
from pyiscsi_target.storage.file.engine import FileIo
from tests.support.storage.recording_file import RecordingFile
from tests.support.system.capabilities import HOLES, needs


@pytest.fixture(params=["file", "recorded"])
async def file(request, tmp_path):
    """Eight KiB of `a`."""
    made: ImageFile
    if request.param == "recorded":
        made = RecordingFile(b"a" * 8192)
    else:
        path = tmp_path / "image"
        path.write_bytes(b"a" * 8192)
        made = FileIo(os.open(path, os.O_RDWR), str(path))
    yield made
    await made.close()


async def test_resizing_truncates_and_extends_with_zeroes(file):
    assert file.size_bytes == 8192
    await file.set_size(12288)
    assert file.read_blocking(4096, 8192) == b"a" * 4096 + bytes(4096)
    file.set_size_blocking(4096)
    assert file.size_bytes == 4096
    await file.set_size(8192)
    assert file.read_blocking(4096, 4096) == bytes(4096)
    await file.flush()
    file.flush_blocking()


async def test_read_beyond_the_end_is_a_short_read_error(file):
    into = memoryview(bytearray(1024))
    assert not file.read_now(7680, into)
    with pytest.raises(StorageError) as caught:
        file.read_blocking(7680, 1024)
    assert caught.value.fault is StorageFault.SHORT
    with pytest.raises(StorageError) as caught:
        await file.read(7680, into)
    assert caught.value.fault is StorageFault.SHORT


async def test_writes_and_zeroing_change_only_their_ranges(file):
    file.write_blocking(0, b"b" * 512)
    await file.write(8192, [b"c" * 512, b"d" * 512])
    file.zero_blocking(1024, 512)
    await file.punch(2048, 512)
    await file.zero(3072, 512)
    assert file.read_blocking(0, 9216) == (
        b"b" * 512
        + b"a" * 512
        + (bytes(512) + b"a" * 512) * 3
        + b"a" * 4096
        + b"c" * 512
        + b"d" * 512
    )


@needs(HOLES)
async def test_zeroing_does_not_extend_the_file(file):
    await file.punch(4096, 1 << 20)
    assert file.size_bytes == 8192
    assert file.read_blocking(4096, 4096) == bytes(4096)


async def test_closed_file_rejects_io(file):
    await file.close()
    for attempt in (
        lambda: file.read_blocking(0, 512),
        lambda: file.write_blocking(0, bytes(512)),
        lambda: file.set_size_blocking(512),
    ):
        with pytest.raises(StorageError) as caught:
            attempt()
        assert caught.value.fault is StorageFault.GONE
