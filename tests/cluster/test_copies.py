"""Hosts let a server copy between its disks, while much else happens to the disks.

The first half of each disk has data that nobody changes. In the second half, each host has a place
of its own, to which it copies from anywhere. So it knows at all times what its places hold.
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
HALF, PLACE = SIZE // BLOCK // 2, 1024  # in blocks; a place has 512 KiB
DISKS = {"raw": "raw.img", "vhd": "grows.vhd", "vhdx": "grows.vhdx", "child": "child.vhdx"}
HOSTS = 4


class Host:
    """Copies to its places, and looks what they hold."""

    def __init__(self, session, number, sources):
        self.session = session
        self.number = number
        self._random = random.Random(number)
        self._sources = sources
        self._first = HALF + number * PLACE
        self.places = [bytearray(PLACE * BLOCK) for _ in sources]
        self.unsure: tuple[int, int, bytes] | None = (
            None  # a copy that has not ended: disk, at, data
        )
        self._names: list[bytes] = []
        self.ends: Counter[str] = Counter()
        self.abort_share = 0.3

    async def prepare(self):
        for lun in range(len(self._sources)):
            await self.session.ready(lun)
            page = await self.session.vital_product_data(lun, 0x83)
            self._names.append(
                page[page.index(bytes((1, 3, 0, 8))) + 4 :][:8]
            )  # the NAA designator

    async def copy(self):
        """Copy, and perhaps abort that. If it has not succeeded, write the same over it."""
        source, to = (self._random.randrange(len(self._sources)) for _ in range(2))
        blocks = self._random.choice([1, 7, 8, 64, 333, 1000])
        first, at = self._random.randrange(HALF - blocks), self._random.randrange(PLACE - blocks)
        data = self._sources[source][first * BLOCK : (first + blocks) * BLOCK]
        self.unsure = to, at * BLOCK, data
        end = await self.ask_to_copy(source, first, to, self._first + at, blocks)
        self.ends[end] += 1
        while end != "good":
            other = self._random.randbytes(len(data))  # what a late write of the copy would destroy
            result = await self.session.execute(
                to, write_16(self._first + at, blocks), data_out=other
            )
            if result.good:
                data, end = other, "good"
            await asyncio.sleep(0)
        self.places[to][at * BLOCK : (at + blocks) * BLOCK] = data
        self.unsure = None

    async def ask_to_copy(self, source, first, to, at, blocks):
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

    async def look(self):
        """Read one of the places, whoever has reserved the disk."""
        lun = self._random.randrange(len(self.places))
        cdb = read_16(self._first, PLACE)
        result = await self.session.execute(lun, cdb, read_length=PLACE * BLOCK)
        if result.good:
            assert result.data == self.places[lun], f"host {self.number}, disk {lun}"


async def reload(live, directory, source):
    """Change what a disk can have changed while it is used."""
    config_of(directory, disks=tables(source))
    answer = await asyncio.to_thread(ask, directory / "state", "reload", force=True)
    assert answer["applied"]
    assert not answer["errors"]


async def snapshot(live, directory, source):
    state, disks = directory / "state", source.sample(sorted(DISKS), 2)
    await asyncio.to_thread(ask, state, "snapshot", disks=disks, snapshot="one")
    await asyncio.to_thread(ask, state, "delete-snapshot", disks=disks, snapshot="one")


async def reserve(live, directory, source):
    """Reserve a disk for one host alone. From then on, nothing changes until it is free again."""
    lun = source.randrange(len(DISKS))
    async with connected(live.address(), "other") as session:
        await session.ready(lun)

        async def ask_for(action, kind=0, key=0, new=0):
            cdb = bytes((0x5F, action, kind, 0, 0, 0, 0, 0, 24, 0))
            data = key.to_bytes(8) + new.to_bytes(8) + bytes(8)
            await session.good("PERSISTENT RESERVE OUT", lun, cdb, data_out=data)

        async def content():
            blocks = HOSTS * PLACE
            return await session.good(
                "READ", lun, read_16(HALF, blocks), read_length=blocks * BLOCK
            )

        await ask_for(6, new=1)
        await ask_for(1, kind=1, key=1)
        held = await content()
        await asyncio.to_thread(ask, directory / "state", "status")
        assert await content() == held
        await ask_for(3, key=1)


def connected(address, name):
    initiator = Initiator(f"iqn.2026-11.example.test:{name}")
    return Session.connect(Portal(*address), TARGET, initiator)


def tables(source):
    """Each disk, perhaps with settings that other reloads change."""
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


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "copies"), [(0, 8), (1, 60), (2, 60)])
async def test_copies_while_disks_are_changed(tmp_path, seed, copies):
    source = random.Random(seed)
    sources = await asyncio.to_thread(make_images, tmp_path)
    hosts: list[Host] = []

    async def work(number):
        async with connected(live.address(), f"host{number}") as session:
            hosts.append(host := Host(session, number, sources))
            await host.prepare()
            for _ in range(copies):
                await host.copy()
                await host.look()

    async with (
        serving(config_of(tmp_path, disks=tables(source)), tmp_path) as live,
        asyncio.TaskGroup() as group,
    ):
        working = [group.create_task(work(number)) for number in range(HOSTS)]
        while not all(task.done() for task in working):
            await source.choice(DISTURBANCES)(live, tmp_path, source)
    ends = sum((host.ends for host in hosts), Counter[str]())
    assert ends["good"] > HOSTS * copies / 3
    assert ends["aborted"]
    await asyncio.to_thread(compare, tmp_path, sources, hosts)


async def test_a_server_that_is_killed_has_all_copies_that_it_has_answered(tmp_path):
    """Of those that it has not, each block is there or not. Nothing else has changed."""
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
                    if sum(host.ends["good"] for host in hosts) == 20:
                        server.process.kill()

    with serving_process(
        Setup({name: {"path": tmp_path / DISKS[name]} for name in DISKS}), tmp_path
    ) as server:
        await asyncio.gather(*map(work, range(HOSTS)))
    await asyncio.to_thread(compare, tmp_path, sources, hosts)


@pytest.mark.slow
async def test_a_copy_to_a_disk_without_space(tmp_path):
    """The host is told. When there is space again, the same copy succeeds."""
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
            failure = await host.ask_to_copy(0, 0, 1, HALF, blocks)
            assert "THIRD PARTY DEVICE FAILURE" in failure or "SPACE ALLOCATION" in failure
            (small / "filler").unlink()
            assert await host.ask_to_copy(0, 0, 1, HALF, blocks) == "good"
        copied = bytes(HALF * BLOCK) + source[: blocks * BLOCK]
        assert await asyncio.to_thread(content_of, full) == copied.ljust(SIZE, b"\0")


def compare(directory, sources, hosts):
    """All disks hold what the hosts expect."""
    for lun, path in enumerate(DISKS.values()):
        content = content_of(directory / path)
        assert content[: SIZE // 2] == sources[lun]
        for host in hosts:
            start = SIZE // 2 + host.number * PLACE * BLOCK
            found, expected = content[start : start + PLACE * BLOCK], host.places[lun]
            if host.unsure is not None and host.unsure[0] == lun:
                _, first, data = host.unsure
                for at in range(first, first + len(data), BLOCK):
                    if found[at : at + BLOCK] == data[at - first :][:BLOCK]:
                        expected[at : at + BLOCK] = found[at : at + BLOCK]
            assert found == expected, f"host {host.number}, {path}"


def make_images(directory):
    """Make the images. Returns what the first half of each holds."""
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
