"""Random valid reloads while four hosts write and verify."""

import asyncio
import random
from collections import Counter
from functools import partial
from typing import Any

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.server import connections
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving

BLOCK = 512
BLOCKS = 256
HOSTS = 4
RELOADS = 12
Table = dict[str, Any]


def target_name(number):
    return f"iqn.2026-11.example.test:{number}"


def random_subset(source, table):
    """Return a random subset of the table."""
    return {key: value for key, value in table.items() if source.random() < 0.5}


def random_tables(source):
    """Return a config in which each host keeps its target and LUN 0, and host 0 is unaffected."""
    disks: dict[str, Table] = {f"host{n}": {"path": f"host{n}.img"} for n in range(HOSTS)}
    spare = {
        f"spare{n}": {"path": f"spare{n}.{kind}"} for n, kind in enumerate(["img", "vhdx"] * 3)
    }
    disks.update(
        random_subset(source, {name: {**disk, "size": MIB} for name, disk in spare.items()})
    )
    for name, disk in disks.items():
        if name != "host0":
            keys = {"write_cache": False, "thin": False, "space_warning": 1, "max_iops": 2000}
            disk |= random_subset(source, keys)
    targets: dict[str, Table] = {}
    for number in range(HOSTS + 4):
        name = target_name(number)
        if number >= HOSTS and source.random() < 0.5:
            continue  # a target that nobody uses
        luns = random_subset(
            source, {HOSTS + n: name for n, name in enumerate(spare) if name in disks}
        )
        targets[name] = {
            "luns": luns,
            **random_subset(source, {"alias": "x", "data_digest": "off"}),
        }
        if number < HOSTS:
            luns[0] = f"host{number}"
            others = [f"{INITIATOR}-{n}" for n in source.sample(range(10, 20), 2)]
            targets[name]["initiators"] = [*others, f"{INITIATOR}{number}"]
    targets[target_name(0)] = {"luns": {0: "host0"}, "initiators": [f"{INITIATOR}0"]}
    portals = ["127.0.0.1:0", *["127.0.0.1:0"] * source.randrange(3)]
    timeouts = random_subset(
        source, {"login_timeout_s": 20, "ping_interval_s": 60, "max_connections": 99}
    )
    return {"server": {"portals": portals, **timeouts}, "disks": disks, "targets": targets}


class Host:
    """A host that writes random blocks of its LUN 0 and verifies others."""

    def __init__(self, peer, seed):
        self._peer = peer
        self._source = random.Random(seed)
        self._content = bytearray(BLOCKS * BLOCK)
        self.attentions: Counter[tuple[int, int]] = Counter()
        self.commands = 0

    async def work(self, stop):
        while not stop.is_set():
            lba = self._source.randrange(BLOCKS - 8)
            extent = slice(lba * BLOCK, (lba + 8) * BLOCK)
            if self._source.random() < 0.5:
                data = self._source.randbytes(8 * BLOCK)
                await self._do(write_16(lba, 8), data=data, immediate_bytes=len(data))
                self._content[extent] = data
            else:
                read = await self._do(read_16(lba, 8), read_bytes=8 * BLOCK)
                assert read == self._content[extent]
            self.commands += 1
        read = await self._do(read_16(0, BLOCKS), read_bytes=BLOCKS * BLOCK)
        assert read == self._content

    async def _do(self, cdb, **options):
        while (done := await self._peer.command(cdb, **options)).status:
            assert done.data[4] & 0x0F == 6, done.data  # UNIT ATTENTION
            self.attentions[done.asc] += 1
        return done.data


async def reload_often(live, directory, source, hosts):
    for _ in range(RELOADS):
        config_of(directory, **random_tables(source))
        before = [host.commands for host in hosts]
        answer = await asyncio.to_thread(ask, directory / "state", "reload", force=True)
        assert answer["applied"], answer
        assert not answer["errors"]
        await live.until(partial(have_worked, hosts, before))


def have_worked(hosts, before):
    return all(host.commands > count for host, count in zip(hosts, before, strict=True))


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("seed", range(16))
async def test_io_stays_correct_during_random_reloads(tmp_path, seed, monkeypatch):
    monkeypatch.setattr(connections, "LOGOUT_TIMEOUT_S", 0)
    source = random.Random(seed)
    for number in range(HOSTS):
        (tmp_path / f"host{number}.img").write_bytes(bytes(BLOCKS * BLOCK))
    async with serving(config_of(tmp_path, **random_tables(source)), tmp_path) as live:
        hosts = []
        for number in range(HOSTS):
            peer = await live.log_in(target_name(number), initiator=f"{INITIATOR}{number}")
            hosts.append(Host(peer, seed))
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for host in hosts:
                group.create_task(host.work(stop))
            await reload_often(live, tmp_path, source, hosts)
            stop.set()
        assert not hosts[0].attentions
        assert all(host.attentions for host in hosts[1:])
        assert not live.events("connection_lost")
