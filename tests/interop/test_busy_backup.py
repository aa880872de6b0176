"""Backups of a busy server, restored and compared with what the hosts had written by then."""

import asyncio
import struct
from dataclasses import dataclass, field
from random import Random

import pytest

from pyiscsi_target.admin.actions.backups.backup import BackUp
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.backup.restore.server import RestoreOptions, restore
from pyiscsi_target.client import Portal, Session
from pyiscsi_target.storage.create import ImageKind, NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.storage.images import KIB, MIB
from tests.support.system.loop_device import loop_device

SIZE = 16 * MIB
PART = 96 * KIB  # per host; each backup block spans the parts of two hosts
HOSTS = 3

Step = tuple[str, int, bytes]  # the disk, the offset and the new content


@dataclass
class Host:
    """Writes sequentially to each disk in turn. `disks` has their initial content."""

    number: int
    disks: dict[str, bytearray]
    steps: list[Step] = field(default_factory=list)
    ended: int = 0  # number of completed steps

    async def write(self, portal, stopped):
        random = Random(self.number)
        names = list(self.disks)
        async with Session.connect(portal, TARGET) as session:
            for lun in range(len(names)):
                await session.ready(lun)
            while not stopped.is_set():
                number = len(self.steps)
                lun = number % len(names)
                length = random.choice([4 * KIB, 32 * KIB, PART])
                part = random.randrange(SIZE // PART // HOSTS) * HOSTS + self.number
                offset = part * PART + random.randrange(0, PART - length + 1, 4 * KIB)
                is_zero = random.randrange(5) == 0
                data = bytes(length) if is_zero else number.to_bytes(8) * (length // 8)
                self.steps.append((names[lun], offset, data))
                if is_zero:
                    extent = struct.pack(">HH4xQI4x", 22, 16, offset // 512, length // 512)
                    unmap = bytes.fromhex("42 00 00 00 00 00 00 00 18 00")
                    await session.good("UNMAP", lun, unmap, data_out=extent)
                else:
                    await session.write(lun, offset // 512, data)
                self.ended += 1

    def matches(self, copy, least, most):
        """Return whether the copy contains a prefix of this host's steps, and no later ones."""
        state = {name: bytearray(content) for name, content in self.disks.items()}
        for disk, offset, data in self.steps[:least]:
            state[disk][offset : offset + len(data)] = data
        late = self.steps[least:most]
        for step in [None, *late]:
            if step is not None:
                disk, offset, data = step
                state[disk][offset : offset + len(data)] = data
            if all(
                state[disk][offset : offset + len(data)] == copy[disk][offset : offset + len(data)]
                for disk, offset, data in late
            ):
                return all(
                    state[disk][at : at + PART] == copy[disk][at : at + PART]
                    for disk in state
                    for at in range(self.number * PART, SIZE, HOSTS * PART)
                )
        return False


def make_images(folder):
    for name, kind in (("vhd.vhd", ImageFormat.VHD), ("parent.vhdx", ImageFormat.VHDX)):
        create_image(folder / name, NewImage(kind, ImageKind.DYNAMIC, SIZE))

    async def fill():
        async with open_image(folder / "parent.vhdx", read_only=False) as parent:
            await parent.write(0, (b"parent.." * (SIZE // 8),))

    asyncio.run(fill())
    create_child(folder / "child.vhdx", folder / "parent.vhdx")


@pytest.mark.slow
def test_each_backup_is_a_consistent_point_in_time(tmp_path, ceph):
    make_images(tmp_path)
    ceph.rbd("create", "busy", "--size", "16M")
    with loop_device(tmp_path) as device:
        paths = {
            "raw": "raw.img",
            "vhd": "vhd.vhd",
            "vhdx": "vhdx.vhdx",
            "child": "child.vhdx",
            "device": str(device),
            "ceph": "rbd:rbd/busy",
        }
        disks = {name: {"path": path} for name, path in paths.items()}
        for name in ("raw", "vhdx"):
            disks[name]["size"] = SIZE
        setup = Setup(disks, server={"ceph_conf": ceph.conf, "ceph_object": tmp_path.name})
        with serving(setup, tmp_path) as server:
            asyncio.run(back_up(Portal(*server.address), tmp_path / "config.toml", list(disks)))


async def back_up(portal, config, disks, times=3):
    before = {name: bytearray(SIZE) for name in disks}
    before["child"][:] = b"parent.." * (SIZE // 8)
    hosts = [Host(number, before) for number in range(HOSTS)]
    stopped = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for host in hosts:
            group.create_task(host.write(portal, stopped))
        while not all(host.ended > 50 for host in hosts):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for number in range(times):
            least = [host.ended for host in hosts]
            most: list[int] = []

            def taken(most=most):
                most.extend(len(host.steps) for host in hosts)

            into = config.parent / f"restored-{number}"
            copy = await asyncio.to_thread(back_up_and_restore, config, into, taken)
            for host, first, last in zip(hosts, least, most, strict=True):
                assert await asyncio.to_thread(host.matches, copy, first, last)
        stopped.set()


def back_up_and_restore(config, into, taken):
    """Return the disks of a server that was restored from a new, incremental backup."""
    folder = config.parent / "backups"

    def inform(level, text):
        if "Captured the point in time" in text:
            taken()

    assert (
        not BackUp(folder=str(folder), format="vhdx")
        .run(ActionContext(config, inform=inform))
        .errors
    )
    restore(folder, RestoreOptions(into), lambda level, text: None, lambda done, total: None)
    return {path.stem: path.read_bytes() for path in (into / "config.disks").iterdir()}
