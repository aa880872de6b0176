"""Files that another program truncates, while they are served and while they are not."""

import os
import shutil

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.open import open_image

MIB = 1 << 20
SIZE_BYTES = 8 * MIB
CUT_BYTES = 5 * MIB
LOST = range(CUT_BYTES, SIZE_BYTES, MIB)


async def read(store, offset_bytes, length_bytes=512):
    into = memoryview(bytearray(length_bytes))
    if not store.read_now(offset_bytes, into):
        await store.read(offset_bytes, into)
    return bytes(into)


async def write(store, offset_bytes, data):
    if not store.write_now(offset_bytes, [data]):
        await store.write(offset_bytes, [data])


async def close(store):
    with pytest.raises(StorageError):  # written data was lost
        await store.close()


async def assert_lost(store):
    """Check that nothing beyond the truncation can be read or changed."""
    for offset in LOST:
        for attempt in (
            write(store, offset, b"w" * 512),
            read(store, offset),
            store.write(offset, [b"w" * 512], durable=True),
            store.write_zeroes(offset, 512),
            store.deallocate(offset, 512),
            read(store, offset),
        ):
            with pytest.raises(StorageError, match="was truncated") as caught:
                await attempt
            assert caught.value.fault is StorageFault.SHORT


@pytest.mark.parametrize("first", ["read", "write"])
async def test_truncated_range_stays_unreadable(opener, variant, tmp_path, first):
    if variant.path != "disk.img":
        pytest.skip("not applicable to this kind of disk")
    store = opener(size_bytes=SIZE_BYTES)
    for offset in range(0, SIZE_BYTES, MIB):
        await write(store, offset, b"a" * MIB)
    os.truncate(tmp_path / "disk.img", CUT_BYTES)
    with pytest.raises(StorageError, match="was truncated"):
        await (read(store, SIZE_BYTES - 512) if first == "read" else write(store, LOST[0], b"w"))
    await assert_lost(store)
    assert (tmp_path / "disk.img").stat().st_size == CUT_BYTES
    os.truncate(tmp_path / "disk.img", SIZE_BYTES)  # this brings no data back
    await assert_lost(store)
    await write(store, CUT_BYTES - 512, b"b" * 512)
    assert await read(store, CUT_BYTES - 1024, 1024) == b"a" * 512 + b"b" * 512
    with pytest.raises(StorageError):
        await store.flush()
    with pytest.raises(StorageError, match="was truncated"):
        await store.resize(SIZE_BYTES + MIB)
    await close(store)


async def test_truncation_is_logged_once(opener, tmp_path, caplog):
    store = opener(size_bytes=SIZE_BYTES)
    os.truncate(tmp_path / "disk.img", CUT_BYTES)
    await assert_lost(store)
    await close(store)
    (record,) = (each for each in caplog.records if each.levelname == "ERROR")
    assert str(tmp_path / "disk.img") in record.getMessage()
    assert "restore the file" in record.getMessage()


@pytest.mark.parametrize(
    ("name", "cut_bytes"),
    [("disk.vhd", 3 * MIB), ("disk.vhdx", 40 * MIB)],  # in the second block
)
async def test_truncated_image_does_not_allocate_over_its_lost_blocks(
    opener, tmp_path, name, cut_bytes
):
    store = opener(name, size_bytes=512 * MIB)
    blocks = range(0, 128 * MIB, 32 * MIB)
    for offset in blocks:
        await write(store, offset, b"a" * 4096)
    await store.flush()
    os.truncate(tmp_path / name, cut_bytes)
    for new in (256 * MIB, 384 * MIB):  # each needs space behind the end of the file
        with pytest.raises(StorageError):
            await write(store, new, b"b" * 4096)
    assert (tmp_path / name).stat().st_size == cut_bytes
    assert await read(store, blocks[0], 4096) == b"a" * 4096
    for offset in blocks[2:]:
        with pytest.raises(StorageError, match="was truncated"):
            await read(store, offset, 4096)
    await close(store)


@pytest.mark.slow
@pytest.mark.parametrize("closed", [True, False])
@pytest.mark.parametrize("kind", [ImageKind.FIXED, ImageKind.DYNAMIC])
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
async def test_truncated_image_opens_intact_or_is_rejected(tmp_path, suffix, kind, closed):
    image, cut = tmp_path / f"disk{suffix}", tmp_path / f"cut{suffix}"
    create_image(image, NewImage(format_of(image), kind, SIZE_BYTES))
    store = open_image(image, read_only=False)
    for offset in range(0, SIZE_BYTES, MIB):
        await write(store, offset, b"a" * MIB)
    await store.flush()
    if closed:
        await store.close()
    length = image.stat().st_size
    for lost_bytes in (512, MIB, *range(length // 8, length, length // 8)):
        shutil.copy(image, cut)
        os.truncate(cut, length - lost_bytes)
        try:
            left = open_image(cut, read_only=False)
        except StorageError:
            assert cut.stat().st_size == length - lost_bytes
        else:
            assert await read(left, 0, SIZE_BYTES) == b"a" * SIZE_BYTES
            await left.close()
    await store.close()
