"""The server falls back from every optional system call. A seccomp filter denies them."""

import asyncio
import os
import platform
import re
import struct
import sys

import pytest

from pyiscsi_target.cli.systemd import packaged_unit
from pyiscsi_target.client import CommandFailed, Portal, Session
from tests.support.frontends.commands import succeeds
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.storage.cold_file import evict
from tests.support.storage.images import MIB
from tests.support.system.failing_drive import failing_drive
from tests.support.system.process import run_tool
from tests.support.system.seccomp import MACHINES, allowing_only, denying

BLOCK = 512
LINUX_3_10 = "preadv2 pwritev2 statx copy_file_range memfd_create"


async def use_disk(session, lun, image):
    model = bytearray(4 * MIB)

    async def write(lba, blocks, fua=False):
        model[lba * BLOCK : (lba + blocks) * BLOCK] = data = os.urandom(blocks * BLOCK)
        await session.write(lun, lba, data, fua=fua)

    await session.ready(lun)
    for _ in range(2):
        await asyncio.gather(*(write(lba, 256) for lba in range(0, 4096, 256)))
        await write(4096, 8, fua=True)  # after many cached writes
        await write(4111, 3, fua=True)
        await session.flush(lun)
        await asyncio.gather(*(write(lba, 8, fua=True) for lba in range(5000, 6000, 200)))
    if (await session.capacity(lun)).thin:
        ranges = struct.pack(">HH4xQI4x", 22, 16, 0, 2048)
        await session.good("UNMAP", lun, struct.pack(">B6xHx", 0x42, 24), data_out=ranges)
        model[:MIB] = bytes(MIB)
    await session.flush(lun)
    if image is not None:
        evict(image)
    await session.good("PRE-FETCH", lun, struct.pack(">BxIxHx", 0x34, 0, 8))
    reads = (session.read(lun, lba, 256) for lba in range(0, len(model) // BLOCK, 256))
    assert b"".join(await asyncio.gather(*reads)) == model


@pytest.mark.exhaustive(after=5)
@pytest.mark.skipif(platform.machine() not in MACHINES, reason="unknown system call numbers")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("calls", "error"),
    [
        (LINUX_3_10, "ENOSYS"),
        (LINUX_3_10, "EPERM"),  # an old container runtime
        ("pwritev2", "EOPNOTSUPP"),
        ("preadv2", "ENOSYS"),
        ("io_setup", "ENOSYS"),
        ("io_submit", "EOPNOTSUPP"),
        ("io_getevents", "EPERM"),
        ("eventfd2 inotify_init1 fadvise64 statx", "ENOSYS"),
        ("fallocate", "EOPNOTSUPP"),
    ],
)
def test_reads_writes_and_flushes_succeed(tmp_path, calls, error):
    paths = ["disk.img", "disk.vhdx", "ram:"]
    setup = Setup({f"disk{lun}": {"path": path, "size": 4 * MIB} for lun, path in enumerate(paths)})

    async def use_disks(server):
        async with Session.connect(Portal(*server.address), TARGET) as session:
            for lun, path in enumerate(paths):
                await use_disk(session, lun, None if path == "ram:" else tmp_path / path)

    with serving(setup, tmp_path, command=denying(calls.split(), error)) as server:
        asyncio.run(use_disks(server))
    assert not server.process.matches(r"level=error|Traceback")


def calls_in(name):
    """Yield the system calls of a systemd group, such as `@aio`, or just the named call."""
    if not name.startswith("@"):
        yield name
        return
    listing = run_tool(["systemd-analyze", "syscall-filter", name]).stdout
    for member in re.findall(r"^ +([@\w-]+)$", listing, re.MULTILINE):
        yield from calls_in(member)


USUAL_COMMANDS = (
    "status",
    "disk snapshot one --target {target}",
    "disk resize vhdx 8MiB",
    "backup backups",
    "disk restore one --target {target} --force",
    "disk delete-snapshot one --target {target}",
    "backups restore backups --target {target} --force",
    "disk add new 4MiB",
    "schedule add nightly backups",
    "schedule run nightly",
)


@pytest.mark.slow
async def test_usual_commands_need_no_call_that_the_systemd_unit_denies(tmp_path, monkeypatch):
    """The unit makes such a call fail. This filter kills instead, so that no fallback hides it."""
    monkeypatch.chdir(tmp_path)
    (allowed,) = re.findall(r"^SystemCallFilter=(.*)", packaged_unit(), re.MULTILINE)
    filtered = allowing_only(call for name in allowed.split() for call in calls_in(name))
    with failing_drive(tmp_path) as drive:
        images = {kind: drive.mounted / f"disk.{kind}" for kind in ("img", "vhd", "vhdx")}
        disks = {kind: {"path": path, "size": 4 * MIB} for kind, path in images.items()}
        setup = Setup(disks, server={"web": "127.0.0.1:0", "backup_folder": "backups"})
        with serving(setup, tmp_path, command=filtered) as server:
            server.web()
            async with Session.connect(Portal(*server.address), TARGET) as session:
                for lun, image in enumerate(images.values()):
                    await use_disk(session, lun, image)
                drive.fail()
                with pytest.raises(CommandFailed):
                    await session.write(0, 1, bytes(BLOCK), fua=True)
                drive.recover()
            reload = [sys.executable, "-m", "pyiscsi_target", "reload", "config.toml", "--force"]
            assert "reopened" in run_tool([*filtered, *reload]).stdout.lower()
            for line in USUAL_COMMANDS:
                await succeeds(*line.format(target=TARGET).split())
            assert server.process.running
