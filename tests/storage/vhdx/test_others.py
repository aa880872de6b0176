"""VHDX files of other programs, and ours in other programs."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.blocks.chain import ParentPaths
from pyiscsi_target.storage.file.engine import FileIo
from pyiscsi_target.storage.open import open_store
from pyiscsi_target.storage.request import DiskRequest
from pyiscsi_target.storage.vhdx.create import NewDisk, ParentLink, create_vhdx
from pyiscsi_target.storage.vhdx.format import LOG_SECTOR_BYTES, LogEntryHeader
from pyiscsi_target.storage.vhdx.header import read_headers
from pyiscsi_target.storage.vhdx.metadata import read_regions
from tests.support.storage import libvhdi
from tests.support.storage.images import MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhdx_disks import Model, apply_step, differing, open_disk, read, write
from tests.support.system.process import run_tool

SIZE = 40 * MIB + 512


def qemu_io(image, *commands):
    arguments = [part for command in commands for part in ("-c", command)]
    return run_tool(["qemu-io", "-f", "vhdx", *arguments, image]).stdout


def assert_same_content(image, raw):
    run_tool(["qemu-img", "check", "-q", "-f", "vhdx", image])
    run_tool(["qemu-img", "compare", "-q", "-f", "vhdx", "-F", "raw", image, raw])


def create(path, disk):
    file = FileIo(os.open(path, os.O_RDWR | os.O_CREAT), str(path))
    create_vhdx(file, disk)
    file.close_blocking()


@asynccontextmanager
async def opened(path, *, read_only=False):
    store = open_store(
        path.name,
        DiskRequest(size_bytes=None, read_only=read_only, base=path.parent, block_size=512),
    )
    try:
        yield store
    finally:
        await store.close()


@pytest.mark.slow
@pytest.mark.parametrize("block_size", [MIB, 8 * MIB, 256 * MIB])
@pytest.mark.parametrize("subformat", ["dynamic", "fixed"])
async def test_qemu_images_are_read_and_written(tmp_path, subformat, block_size):
    if subformat == "fixed" and block_size == 256 * MIB:
        block_size = 16 * MIB  # a fixed image allocates all its space
    image, raw = tmp_path / "disk.vhdx", tmp_path / "disk.img"
    options = f"subformat={subformat},block_size={block_size}"
    run_tool(["qemu-img", "create", "-q", "-f", "vhdx", "-o", options, image, str(SIZE)])
    qemu_io(image, "write -P 1 0 4k", "write -P 2 1000k 3M", f"write -P 3 {SIZE - 512} 512")
    model = Model(bytearray(SIZE))
    model.put(0, b"\1" * 4096)
    model.put(1000 * 1024, b"\2" * 3 * MIB)
    model.put(SIZE - 512, b"\3" * 512)
    async with opened(image, read_only=True) as disk:
        assert differing(await read(disk, 0, SIZE), model.content) == []
    async with opened(image) as disk:
        await apply_step(disk, model, "write", 20 * MIB - 512, b"\4" * 1024)
        await apply_step(disk, model, "deallocate", MIB, b"\0" * MIB)
    raw.write_bytes(model.content)
    assert_same_content(image, raw)


def undo_last_log_entry(image):
    """Make the file look as if QEMU was killed between writing a log entry and applying it.

    QEMU applies each entry and closes its log immediately, so killing it rarely leaves one.
    """
    file = RecordingFile(image.read_bytes())
    headers = read_headers(file)
    log = file.read_blocking(headers.current.log_offset, headers.current.log_length)
    entries = [
        LogEntryHeader.unpack(log[at : at + LOG_SECTOR_BYTES])
        for at in range(0, len(log), LOG_SECTOR_BYTES)
        if log.startswith(b"loge", at)
    ]
    last = max(entries, key=lambda entry: entry.sequence_number)
    file.write_blocking(read_regions(file, headers.current).bat.start, bytes(LOG_SECTOR_BYTES))
    headers.update_blocking(log_guid=last.log_guid)
    image.write_bytes(file.killed())


async def test_log_written_by_qemu_is_replayed(tmp_path):
    image, raw = tmp_path / "disk.vhdx", tmp_path / "disk.img"
    options = f"block_size={MIB}"
    run_tool(["qemu-img", "create", "-q", "-f", "vhdx", "-o", options, image, str(SIZE)])
    writes = [f"write -P {at + 1} {at * 3}M 64k" for at in range(9)]
    qemu_io(image, *writes)
    undo_last_log_entry(image)
    content = bytearray(SIZE)
    for at in range(9):
        content[at * 3 * MIB : at * 3 * MIB + 65536] = bytes((at + 1,)) * 65536
    raw.write_bytes(content)
    async with opened(image, read_only=True) as disk:
        assert differing(await read(disk, 0, SIZE), content) == []
    async with opened(image) as disk:
        assert differing(await read(disk, 0, SIZE), content) == []
    assert_same_content(image, raw)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ImageKind.FIXED, ImageKind.DYNAMIC])
@pytest.mark.parametrize("block_bytes", [MIB, 16 * MIB])
async def test_our_images_are_read_by_qemu_and_libvhdi(tmp_path, kind, block_bytes):
    image, raw = tmp_path / "disk.vhdx", tmp_path / "disk.img"
    create(image, NewDisk(SIZE, kind, block_bytes))
    model = Model(bytearray(SIZE))
    async with opened(image) as disk:
        await apply_step(disk, model, "write", 100 * 1024, bytes(range(256)) * 16 * 1024)
        await apply_step(disk, model, "write", SIZE - 1024, b"\7" * 1024)
        await apply_step(disk, model, "deallocate", 2 * MIB, b"\0" * 1024 * 1024)
    raw.write_bytes(model.content)
    assert_same_content(image, raw)
    assert libvhdi_content(image) == model.content
    qemu_io(image, "write -P 9 2500k 5M")
    model.put(2500 * 1024, b"\x09" * 5 * MIB)
    async with opened(image) as disk:
        assert differing(await read(disk, 0, SIZE), model.content) == []


async def test_qemu_reads_our_image_after_its_bat_moved(tmp_path):
    image = tmp_path / "disk.vhdx"
    create(image, NewDisk(SIZE, ImageKind.DYNAMIC, MIB))
    size = 200 << 30
    async with opened(image) as disk:
        await write(disk, 0, b"\1" * MIB)
        await disk.resize(size)
        await write(disk, size - MIB, b"\2" * MIB)
    run_tool(["qemu-img", "check", "-q", "-f", "vhdx", image])
    patterns = ["read -P 1 0 1M", "read -P 0 1M 512", f"read -P 2 {size - MIB} 1M"]
    assert "verification failed" not in qemu_io(image, *patterns)


@pytest.mark.slow
async def test_our_log_is_replayed_by_qemu(tmp_path):
    """At many points while the log is filled twice, with and without applied entries."""
    memory = RecordingFile()
    create_vhdx(memory, NewDisk(6 * MIB, block_bytes=MIB, log_bytes=MIB))
    disk, model = open_disk(memory), Model(bytearray(6 * MIB))
    image, raw = tmp_path / "disk.vhdx", tmp_path / "disk.img"
    for number in range(80):
        at = number % 6 * MIB
        await apply_step(disk, model, "write", at + 512, bytes((number + 1,)) * 512)
        if number % 23 == 11:
            await apply_step(disk, model, "flush", 0, b"")
        if number in (0, 1, 12, 40, 79):
            image.write_bytes(memory.killed())
            raw.write_bytes(model.content)
            run_tool(["qemu-img", "check", "-q", "-r", "all", "-f", "vhdx", image])
            assert_same_content(image, raw)
        await apply_step(disk, model, "deallocate", at, bytes(MIB))


@pytest.mark.slow
async def test_our_children_are_read_by_libvhdi(tmp_path):
    parent, child = tmp_path / "parent.vhdx", tmp_path / "child.vhdx"
    model = Model(bytearray(8 * MIB))
    create(parent, NewDisk(8 * MIB, block_bytes=MIB))
    async with opened(parent) as disk:
        await apply_step(disk, model, "write", 0, bytes(range(256)) * 4096 * 3)
        guid = disk.data_write_guid
    link = ParentLink(guid, ParentPaths((".\\parent.vhdx",), (str(parent),)))
    create(child, NewDisk(8 * MIB, ImageKind.DIFFERENCING, 2 * MIB, parent=link))
    async with opened(child) as disk:
        await apply_step(disk, model, "write", MIB + 512, b"\5" * 1024)
        await apply_step(disk, model, "write", 5 * MIB, b"\6" * 4096)
        await apply_step(disk, model, "deallocate", 2 * MIB, bytes(MIB))
    async with opened(child) as disk:
        assert differing(await read(disk, 0, 8 * MIB), model.content) == []
    # libvhdi shows the parent's data for a ZERO block, contrary to section 2.5.1.1.
    found = libvhdi.read_disk(child, parent)
    assert differing(found.content, model.content) == []
    parent.unlink()
    with pytest.raises(Exception, match=r"parent.vhdx' is missing"):
        async with opened(child):
            pass


def libvhdi_content(image):
    return libvhdi.read_disk(image).content


WRITER = """
import asyncio, sys
from pathlib import Path
from pyiscsi_target.storage.open import open_store
from pyiscsi_target.storage.request import DiskRequest

async def main():
    disk = open_store(sys.argv[1], DiskRequest(base=Path("/")))
    for number in range(1, 100000):
        at = number * 37 % 79 << 19
        data = number.to_bytes(4, "little") * 1024
        if number % 10 == 0:
            await disk.deallocate(at, 1 << 20)
        elif not disk.write_now(at, [data]):
            await disk.write(at, [data])
        if number % 50 == 0:
            await disk.flush()
        print(number, flush=True)

asyncio.run(main())
"""


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("stop", [3, 60, 333])
def test_acknowledged_writes_survive_kill_9(tmp_path, stop):
    image = tmp_path / "disk.vhdx"
    create(image, NewDisk(SIZE, block_bytes=MIB))
    command = [sys.executable, "-c", WRITER, str(image)]
    acknowledged = 0
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            while acknowledged < stop:
                acknowledged = int(process.stdout.readline())
        finally:
            process.send_signal(signal.SIGKILL)
        acknowledged += sum(1 for _ in process.stdout)  # still in the pipe
    asyncio.run(_check_writer(image, acknowledged))


async def _check_writer(image, acknowledged):
    model, after = bytearray(SIZE), bytearray(SIZE)
    for number in range(1, acknowledged + 2):  # the last may have started
        at = number * 37 % 79 << 19
        data = bytes(MIB) if number % 10 == 0 else number.to_bytes(4, "little") * 1024
        length = min(len(data), SIZE - at)
        after[at : at + length] = data[:length]
        if number <= acknowledged:
            model[at : at + length] = data[:length]
    async with opened(image) as disk:
        found = await read(disk, 0, SIZE)
    for sector in differing(found, model):
        at = sector * 512
        assert found[at : at + 512] == after[at : at + 512]
