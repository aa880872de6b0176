import os
import subprocess
import sys
from pathlib import Path

import pytest

from pyiscsi_target.storage import open as module
from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.filters import DelayStore, ErrorStore
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.images.inspect import describe_chain
from pyiscsi_target.storage.open import open_image, open_store
from pyiscsi_target.storage.raw import RawStore
from pyiscsi_target.storage.request import DiskRequest
from pyiscsi_target.storage.schemes import image_path, is_volatile, resolve_path
from pyiscsi_target.storage.vhdx.disk import VhdxDisk
from tests.storage.conftest import Opener
from tests.support.storage.vhdx_disks import lose_power
from tests.support.system.capabilities import HOLES, needs

MIB = 1 << 20


def refused(opener, path, *args, **options):
    before = len(os.listdir("/proc/self/fd")) if os.path.isdir("/proc/self/fd") else 0
    with pytest.raises(StorageError) as caught:
        opener(path, *args, **options)
    if before:
        assert len(os.listdir("/proc/self/fd")) == before
    return caught.value


@needs(HOLES)
async def test_a_missing_file_is_created_sparse(opener, tmp_path):
    store = opener("disks/deep/a.img", 1 << 40)
    assert isinstance(store, RawStore)
    assert store.size_bytes == 1 << 40
    await store.close()
    found = (tmp_path / "disks/deep/a.img").stat()
    assert found.st_size == 1 << 40
    assert found.st_blocks * 512 < MIB
    assert found.st_mode & 0o077 == 0


async def test_an_existing_file_needs_no_size(opener, tmp_path):
    (tmp_path / "a.img").write_bytes(bytes(3 * 512))
    store = opener("a.img", None)
    assert store.size_bytes == 3 * 512
    assert store.capabilities.logical_block_bytes == 512
    await store.close()


async def test_absolute_path_ignores_the_base_directory(tmp_path):
    path = tmp_path / "a.img"
    path.write_bytes(bytes(4096))
    store = open_store(
        str(path),
        DiskRequest(size_bytes=4096, read_only=True, base=Path("/nowhere"), block_size=4096),
    )
    assert store.capabilities.read_only
    await store.close()


@pytest.mark.parametrize(
    ("size_bytes", "options", "message"),
    [
        (None, {}, "no such file; give a size to create it"),
        (MIB, {"read_only": True}, "no such file; read-only disks are not created"),
    ],
)
def test_missing_file_is_not_created_without_a_size_or_if_read_only(
    opener, tmp_path, size_bytes, options, message
):
    error = refused(opener, "a.img", size_bytes, **options)
    assert error.fault is StorageFault.MISSING
    assert str(error) == f"{tmp_path}/a.img: {message}"
    assert not (tmp_path / "a.img").exists()


@pytest.mark.parametrize("outside", ["{}/mnt", "../mnt"])
def test_directories_are_created_only_below_the_base(tmp_path, outside):
    base = tmp_path / "config"
    base.mkdir()
    error = refused(Opener(base), f"{outside.format(tmp_path)}/a.img", MIB)
    assert error.fault is StorageFault.MISSING
    assert "/mnt: no such directory" in str(error)
    assert not (tmp_path / "mnt").exists()


@pytest.mark.parametrize("there_bytes", [512, 2 * MIB])
def test_file_with_another_size_is_rejected(opener, tmp_path, there_bytes):
    with (tmp_path / "a.img").open("wb") as file:
        file.truncate(there_bytes)
    error = refused(opener, "a.img", MIB)
    assert error.fault is StorageFault.INVALID
    assert f"{tmp_path}/a.img: has {there_bytes} bytes" in str(error)
    assert f"configured size is {MIB} bytes" in str(error)
    assert (tmp_path / "a.img").stat().st_size == there_bytes


@pytest.mark.parametrize("there_bytes", [0, 512, 4096 + 512])
def test_size_that_is_not_whole_blocks_is_rejected(opener, tmp_path, there_bytes):
    (tmp_path / "a.img").write_bytes(bytes(there_bytes))
    error = refused(opener, "a.img", None, block_size=4096)
    assert error.fault is StorageFault.INVALID
    assert f"{tmp_path}/a.img: {there_bytes} bytes are" in str(error)
    assert "block" in str(error)


def test_a_bad_size_creates_nothing(opener, tmp_path):
    assert refused(opener, "a.img", 1000).fault is StorageFault.INVALID
    assert list(tmp_path.iterdir()) == []


def test_failed_creation_leaves_no_file(opener, tmp_path, monkeypatch):
    def full(fd, length_bytes):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "ftruncate", full)
    error = refused(opener, "a.img", MIB)
    assert error.fault is StorageFault.OUT_OF_SPACE
    assert "a.img" in str(error)
    assert list(tmp_path.iterdir()) == []


def test_directory_pipe_and_character_device_are_rejected(opener, tmp_path):
    (tmp_path / "directory").mkdir()
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "file").write_bytes(b"")
    for path in ("directory", "pipe", "/dev/null"):
        for read_only in (False, True):
            error = refused(opener, path, None, read_only=read_only)
            assert error.fault is StorageFault.INVALID, path
            assert path in str(error)
    assert refused(opener, "file/a.img", MIB).fault is StorageFault.MISSING


def test_dangling_link_is_not_followed(opener, tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "dangling").symlink_to("nothing")
    for path in ("loop", "dangling"):
        error = refused(opener, path, MIB)
        assert error.fault is StorageFault.MISSING
        assert f"{tmp_path}/{path}: is a link to a missing file" in str(error)
    assert not (tmp_path / "nothing").exists()


async def test_open_image_is_busy_under_every_name(opener, tmp_path):
    store = opener("a.img", MIB)
    (tmp_path / "b.img").symlink_to("a.img")
    for path in ("a.img", "b.img"):
        error = refused(opener, path, MIB)
        assert error.fault is StorageFault.BUSY
        assert f"{tmp_path}/{path}: in use" in str(error)
    await store.close()
    await opener("b.img", MIB).close()


async def test_readers_share_an_image_and_exclude_writers(opener):
    await opener("a.img", MIB).close()
    stores = [opener("a.img", MIB, read_only=True) for _ in range(2)]
    assert refused(opener, "a.img", MIB).fault is StorageFault.BUSY
    for store in stores:
        await store.close()


def write_and_be_killed(directory):
    code = (
        "import asyncio, os, signal; from pathlib import Path;"
        "from pyiscsi_target.storage.open import open_store;"
        "from pyiscsi_target.storage.request import DiskRequest;"
        f"s = open_store('a.img', DiskRequest(size_bytes={MIB}, read_only=False,"
        f" base=Path({str(directory)!r}), block_size=512));"
        "asyncio.run(s.write(512, [b'k' * 512])); os.kill(os.getpid(), signal.SIGKILL)"
    )
    return subprocess.run([sys.executable, "-c", code], check=False).returncode


async def test_a_killed_server_leaves_no_lock(opener, tmp_path):
    assert write_and_be_killed(tmp_path) == -9
    store, into = opener("a.img", MIB), memoryview(bytearray(512))
    await store.read(512, into)
    assert into == b"k" * 512  # acknowledged data survives
    await store.close()


async def test_ram_disks_are_volatile_and_independent(opener, tmp_path):
    store = opener("ram:", MIB)
    assert store.capabilities.volatile
    other = opener("ram:", MIB)
    assert store.write_now(0, [b"x" * 512])
    into = memoryview(bytearray(512))
    await other.read(0, into)
    assert into == bytes(512)
    assert os.listdir(tmp_path) == []
    await store.close()
    await other.close()


@pytest.mark.parametrize(
    ("path", "size_bytes", "message"),
    [
        ("ram:", None, "needs a size"),
        ("ram:", 1000, "not a multiple"),
        ("ram:x", MIB, "nothing may follow"),
        ("delay:50:ram:", MIB, "'50' must have the form '50ms'"),
        ("delay:-1ms:ram:", MIB, "must have the form '50ms'"),
        ("delay:50ms", MIB, None),
        ("error:0:ram:", MIB, "'0' must have the form '1/100'"),
        ("error:1/0:ram:", MIB, "'1/0' must have the form '1/100'"),
    ],
)
def test_invalid_path_scheme_is_rejected(opener, path, size_bytes, message):
    error = refused(opener, path, size_bytes)
    assert error.fault is StorageFault.INVALID
    if message is not None:
        assert message in str(error)
        assert path in str(error)


def test_odd_sized_image_gets_a_truncate_hint(opener, tmp_path):
    image = tmp_path / "odd one.img"
    image.write_bytes(bytes(1000))
    with pytest.raises(StorageError, match=f"truncate --size=%512 '{image}'$"):
        opener(str(image), None)


async def test_filters_are_stacked_in_path_order(opener, tmp_path):
    store = opener("error:1/2:delay:0ms:a.img", MIB)
    assert isinstance(store, ErrorStore)
    assert isinstance(store.inner, DelayStore)
    assert isinstance(store.inner.inner, RawStore)
    await store.write(0, [b"f" * 512])
    with pytest.raises(StorageError):
        await store.write(0, [b"g" * 512])
    await store.close()
    assert (tmp_path / "a.img").read_bytes()[:513] == b"f" * 512 + b"\0"


async def test_file_named_like_a_scheme_opens_as_a_file(opener, tmp_path):
    for path in ("./ram:", "delay", "other:x"):
        store = opener(path, MIB)
        assert isinstance(store, RawStore)
        assert not store.capabilities.volatile
        await store.close()
    assert set(os.listdir(tmp_path)) == {"ram:", "delay", "other:x"}


@pytest.mark.parametrize(
    ("path", "resolved", "volatile"),
    [
        ("a.img", "/etc/x/a.img", False),
        ("/b/a.img", "/b/a.img", False),
        ("ram:", "ram:", True),
        ("./ram:", "/etc/x/ram:", False),
        ("delay:5ms:a.img", "delay:5ms:/etc/x/a.img", False),
        ("error:1/9:delay:5ms:ram:", "error:1/9:delay:5ms:ram:", True),
    ],
)
def test_paths_are_resolved_without_opening_them(path, resolved, volatile):
    assert resolve_path(path, Path("/etc/x")) == resolved
    assert is_volatile(path) is volatile


async def test_capabilities_are_multiples_of_the_block_size(opener):
    store = opener("a.img", MIB, block_size=4096)
    assert store.capabilities.physical_block_bytes == 4096
    assert store.capabilities.deallocate_granularity_bytes % 4096 == 0
    await store.close()


@pytest.mark.parametrize("name", ["a.img", "a.vhd", "a.vhdx"])
@needs(HOLES)
async def test_anchoring_support_depends_on_the_file_system(opener, tmp_path, monkeypatch, name):
    asked: list[Path] = []

    def can_anchor(fd, directory):
        asked.append(directory)
        return True

    monkeypatch.setattr(module, "can_anchor", can_anchor)
    monkeypatch.setattr(module, "is_copy_on_write", lambda fd: False)
    store = opener(name, 8 * MIB)
    assert store.capabilities.anchors
    await store.close()
    assert asked == [tmp_path]
    # An image replaces its own metadata; a raw file has none.
    monkeypatch.setattr(module, "is_copy_on_write", lambda fd: True)
    store = opener(name, 8 * MIB)
    assert store.capabilities.anchors is (name == "a.img")
    await store.close()
    monkeypatch.setattr(module, "can_anchor", lambda fd, directory: False)
    store = opener(name, 8 * MIB)
    assert not store.capabilities.anchors
    await store.close()


async def test_anchoring_is_probed_in_the_directory_of_a_links_target(
    opener, tmp_path, monkeypatch
):
    await opener("a.img", MIB).close()
    (tmp_path / "links").mkdir()
    (tmp_path / "links" / "b.img").symlink_to(tmp_path / "a.img")
    asked: list[Path] = []
    monkeypatch.setattr(module, "can_anchor", lambda fd, directory: asked.append(directory))
    await opener("links/b.img", MIB).close()
    assert asked == [tmp_path]


async def test_ram_disk_does_not_support_anchoring(opener):
    store = opener("ram:", MIB)
    assert not store.capabilities.anchors
    await store.close()


def test_image_path_strips_filters(tmp_path):
    assert image_path("disks/a.img", tmp_path) == tmp_path / "disks/a.img"
    assert image_path("delay:5ms:error:1/9:/x/a.vhdx", tmp_path) == Path("/x/a.vhdx")
    assert image_path("ram:", tmp_path) is image_path("delay:5ms:ram:", tmp_path) is None


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_a_damaged_image_leaves_nothing_open(opener, tmp_path, suffix):
    """The server retries repeatedly, and would run out of descriptors."""
    (tmp_path / f"a{suffix}").write_bytes(b"vhdxfile" + bytes(MIB))
    assert refused(opener, f"a{suffix}", None).fault is StorageFault.INVALID


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx", ".img"])
@pytest.mark.parametrize("kind", [ImageKind.FIXED, ImageKind.DYNAMIC])
@needs(HOLES)
async def test_a_missing_image_is_created_in_the_format_of_its_name(tmp_path, suffix, kind):
    name = f"disk{suffix}"
    for _ in range(2):  # created, then opened
        store = open_store(
            name,
            DiskRequest(
                size_bytes=9 * MIB, read_only=False, base=tmp_path, block_size=512, kind=kind
            ),
        )
        assert store.size_bytes == 9 * MIB
        await store.close()
    image = open_image(tmp_path / name, read_only=True)
    (description,) = describe_chain(image)
    image.close_blocking()
    assert description.format.value == suffix
    assert description.kind is kind
    assert (description.allocated_bytes >= 9 * MIB) == (kind is ImageKind.FIXED)


# Parents that were not closed cleanly


@pytest.fixture
def torn(tmp_path):
    """A child, and its parent after a power cut."""
    parent, child = tmp_path / "parent.vhdx", tmp_path / "child.vhdx"
    create_image(parent, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, 8 * MIB, MIB))
    create_child(child, parent)
    lose_power(parent)
    os.utime(parent, (1, 1))
    return child, parent


def test_the_log_of_a_parent_is_replayed_in_its_file(torn):
    """The modification time is kept, because it records when a snapshot was taken."""
    child, parent = torn
    open_image(child, read_only=False).close_blocking()
    opened = open_image(parent, read_only=True)
    assert isinstance(opened, VhdxDisk)
    assert not opened.is_replayed_in_memory
    assert parent.stat().st_mtime == 1
    opened.close_blocking()


@pytest.mark.slow
@pytest.mark.parametrize("why", ["in use", "read-only", "discard on exit", "dry run"])
async def test_the_log_of_a_parent_is_replayed_in_memory(torn, why):
    child, parent = torn
    before = parent.read_bytes()
    other = open_image(parent, read_only=True) if why == "in use" else None
    disk = open_store(
        str(child),
        DiskRequest(
            size_bytes=None,
            read_only=why == "read-only",
            base=child.parent,
            block_size=512,
            discards=why == "discard on exit",
            dry_run=why == "dry run",
        ),
    )
    into = bytearray(8 * MIB)
    await disk.read(0, memoryview(into))
    assert into == bytes(8 * MIB)
    await disk.close()
    if other is not None:
        other.close_blocking()
    assert parent.read_bytes() == before
