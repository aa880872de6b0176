"""Offloaded copies between disks during reloads, snapshots, reservations and kills.

The first half of each disk has constant data. In the second half, each host has its own region, to
which it copies from anywhere. It therefore always knows what its regions contain.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import ConnectionLost, Initiator, Portal, Session, TaskAborted
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from tests.support.frontends.disk_commands import done
from tests.support.protocol.extended_copy import copy_list, extended_copy, named, segment
from tests.support.servers.live import Live, config_of, serving
from tests.support.servers.server import TARGET, Setup
from tests.support.servers.server import serving as serving_process
from tests.support.storage.images import MIB, content_of, random_image
from tests.support.system.small_file_system import fill_up, small_file_system

BLOCK = 512
SIZE = 4 * MIB
HALF, REGION = SIZE // BLOCK // 2, 1024  # in blocks; a region has 512 KiB
DISKS = {"raw": "raw.img", "vhd": "grows.vhd", "vhdx": "grows.vhdx", "child": "child.vhdx"}
HOSTS = 4


class Host:
    """Copies to its regions and verifies their content."""

    def __init__(self, session, number, sources):
        self.session = session
        self.number = number
        self._random = random.Random(number)
        self._sources = sources
        self._first = HALF + number * REGION
        self.regions = [bytearray(REGION * BLOCK) for _ in sources]
        self.pending: tuple[int, int, bytes] | None = None  # an unfinished copy: disk, offset, data
        self._names: list[bytes] = []
        self.outcomes: Counter[str] = Counter()
        self.abort_share = 0.3

    async def prepare(self):
        for lun in range(len(self._sources)):
            await self.session.ready(lun)
            page = await self.session.vital_product_data(lun, 0x83)
            self._names.append(
                page[page.index(bytes((1, 3, 0, 8))) + 4 :][:8]
            )  # the NAA designator

    async def copy(self):
        """Copy, and sometimes abort the copy. If it did not succeed, overwrite its range."""
        source, to = (self._random.randrange(len(self._sources)) for _ in range(2))
        blocks = self._random.choice([1, 7, 8, 64, 333, 1000])
        first, at = self._random.randrange(HALF - blocks), self._random.randrange(REGION - blocks)
        data = self._sources[source][first * BLOCK : (first + blocks) * BLOCK]
        self.pending = to, at * BLOCK, data
        end = await self.request_copy(source, first, to, self._first + at, blocks)
        self.outcomes[end] += 1
        while end != "good":
            # A stale write of the copy would destroy this.
            other = self._random.randbytes(len(data))
            result = await self.session.execute(
                to, write_16(self._first + at, blocks), data_out=other
            )
            if result.good:
                data, end = other, "good"
            await asyncio.sleep(0)
        self.regions[to][at * BLOCK : (at + blocks) * BLOCK] = data
        self.pending = None

    async def request_copy(self, source, first, to, at, blocks):
        names = [named(self._names[source]), named(self._names[to])]
        data = copy_list(names, [segment(first, at, blocks)])
        lun = self._random.choice([source, to])
        command = self.session.submit(lun, extended_copy(data), data_out=data)
        if self._random.random() < self.abort_share:
            for _ in range(self._random.randrange(12)):
                await asyncio.sleep(0)
            await self.session.task_management(TaskManagement.ABORT_TASK, lun, command.tag)
        try:
            result = await command
        except TaskAborted:
            return "aborted"
        return "good" if result.good else f"{result}"

    async def verify(self):
        """Read one of the regions and compare it, whichever host has reserved the disk."""
        lun = self._random.randrange(len(self.regions))
        cdb = read_16(self._first, REGION)
        result = await self.session.execute(lun, cdb, read_length=REGION * BLOCK)
        if result.good:
            assert result.data == self.regions[lun], f"host {self.number}, disk {lun}"


async def reload(live, directory, source):
    """Change the settings that a reload can change while a disk is in use."""
    config_of(directory, disks=tables(source))
    response = await asyncio.to_thread(ask, directory / "state", "reload", force=True)
    assert response["applied"]
    assert not response["errors"]


async def snapshot(live, directory, source):
    state, disks = directory / "state", source.sample(sorted(DISKS), 2)
    await asyncio.to_thread(ask, state, "snapshot", disks=disks, snapshot="one")
    await asyncio.to_thread(ask, state, "delete-snapshot", disks=disks, snapshot="one")


async def reserve(live, directory, source):
    """Reserve a disk exclusively, and check that its content stays the same until released."""
    lun = source.randrange(len(DISKS))
    async with connected(live.address(), "other") as session:
        await session.ready(lun)

        async def reserve_out(action, kind=0, key=0, new=0):
            cdb = bytes((0x5F, action, kind, 0, 0, 0, 0, 0, 24, 0))
            data = key.to_bytes(8) + new.to_bytes(8) + bytes(8)
            await session.good("PERSISTENT RESERVE OUT", lun, cdb, data_out=data)

        async def content():
            blocks = HOSTS * REGION
            return await session.good(
                "READ", lun, read_16(HALF, blocks), read_length=blocks * BLOCK
            )

        await reserve_out(6, new=1)
        await reserve_out(1, kind=1, key=1)
        held = await content()
        await asyncio.to_thread(ask, directory / "state", "status")
        assert await content() == held
        await reserve_out(3, key=1)


def connected(address, name):
    initiator = Initiator(f"iqn.2026-11.example.test:{name}")
    return Session.connect(Portal(*address), TARGET, initiator)


def tables(source):
    """Return the disk tables, with random settings that differ between reloads."""
    disks: dict[str, dict[str, Any]] = {name: {"path": path} for name, path in DISKS.items()}
    for disk in disks.values():
        for key, value in {"write_cache": False, "thin": False, "max_iops": 5000}.items():
            if source.random() < 0.3:
                disk[key] = value
    return disks


DISTURBANCES: list[Callable[[Live, Path, random.Random], Awaitable[None]]] = [
    reload,
    snapshot,
    reserve,
]


@pytest.mark.exhaustive(after=2)
@pytest.mark.parametrize(("seed", "copies"), [(0, 8), (1, 60), (2, 60)])
async def test_copies_stay_correct_during_reloads_snapshots_and_reservations(
    tmp_path, seed, copies
):
    source = random.Random(seed)
    sources = await asyncio.to_thread(make_images, tmp_path)
    hosts: list[Host] = []

    async def work(number):
        async with connected(live.address(), f"host{number}") as session:
            hosts.append(host := Host(session, number, sources))
            await host.prepare()
            for _ in range(copies):
                await host.copy()
                await host.verify()

    async with (
        serving(config_of(tmp_path, disks=tables(source)), tmp_path) as live,
        asyncio.TaskGroup() as group,
    ):
        working = [group.create_task(work(number)) for number in range(HOSTS)]
        while not all(task.done() for task in working):
            await source.choice(DISTURBANCES)(live, tmp_path, source)
    outcomes = sum((host.outcomes for host in hosts), Counter[str]())
    assert outcomes["good"] > HOSTS * copies / 3
    assert outcomes["aborted"]
    await asyncio.to_thread(compare, tmp_path, sources, hosts)


async def test_acknowledged_copies_survive_a_kill(tmp_path):
    """Each block of an unacknowledged copy is old or new, and nothing else has changed."""
    sources = await asyncio.to_thread(make_images, tmp_path)
    hosts: list[Host] = []

    async def work(number):
        async with connected(server.address, f"host{number}") as session:
            hosts.append(host := Host(session, number, sources))
            host.abort_share = 0
            await host.prepare()
            with suppress(ConnectionLost):
                while True:
                    await host.copy()
                    if sum(host.outcomes["good"] for host in hosts) == 20:
                        server.process.kill()

    with serving_process(
        Setup({name: {"path": tmp_path / DISKS[name]} for name in DISKS}), tmp_path
    ) as server:
        await asyncio.gather(*map(work, range(HOSTS)))
    await asyncio.to_thread(compare, tmp_path, sources, hosts)


@pytest.mark.slow
async def test_copy_to_a_full_disk_fails_and_succeeds_once_there_is_space(tmp_path):
    blocks = 1000
    random_image(tmp_path / "one.img", SIZE)
    source = (tmp_path / "one.img").read_bytes()
    with small_file_system(tmp_path) as small:
        full = small / "full.vhdx"
        disks = {"one": {"path": "one.img"}, "full": {"path": full, "size": SIZE}}
        async with (
            serving(config_of(tmp_path, disks=disks), tmp_path) as live,
            connected(live.address(), "host") as session,
        ):
            live.allowed_error = "disk_error"
            host = Host(session, 0, [source, bytes(SIZE)])
            host.abort_share = 0
            await host.prepare()
            await asyncio.to_thread(fill_up, small)
            failure = await host.request_copy(0, 0, 1, HALF, blocks)
            assert "THIRD PARTY DEVICE FAILURE" in failure or "SPACE ALLOCATION" in failure
            (small / "filler").unlink()
            assert await host.request_copy(0, 0, 1, HALF, blocks) == "good"
        copied = bytes(HALF * BLOCK) + source[: blocks * BLOCK]
        assert await asyncio.to_thread(content_of, full) == copied.ljust(SIZE, b"\0")


def compare(directory, sources, hosts):
    """Check that all disks contain what the hosts expect."""
    for lun, path in enumerate(DISKS.values()):
        content = content_of(directory / path)
        assert content[: SIZE // 2] == sources[lun]
        for host in hosts:
            start = SIZE // 2 + host.number * REGION * BLOCK
            found, expected = content[start : start + REGION * BLOCK], host.regions[lun]
            if host.pending is not None and host.pending[0] == lun:
                _, first, data = host.pending
                for at in range(first, first + len(data), BLOCK):
                    if found[at : at + BLOCK] == data[at - first :][:BLOCK]:
                        expected[at : at + BLOCK] = found[at : at + BLOCK]
            assert found == expected, f"host {host.number}, {path}"


def make_images(directory):
    """Create the images, and return the content of the first half of each."""
    contents = []
    for number, path in enumerate(DISKS.values()):
        raw = random_image(directory / f"{number}.raw", SIZE // 2, seed=number, holes=True)
        with raw.open("r+b") as file:
            file.truncate(SIZE)
        image = directory / path
        if path.startswith("child"):
            done("convert", raw, directory / f"parent{image.suffix}")
            done("create", image, "--parent", directory / f"parent{image.suffix}")
        else:
            done("convert", raw, image)
        raw.unlink()
        contents.append(content_of(image)[: SIZE // 2])
    return contents
