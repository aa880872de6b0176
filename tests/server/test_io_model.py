"""Two nodes mix cached, uncached and FUA I/O on overlapping ranges, and check every byte.

Commands run concurrently, so the model is one of intervals: a read may return any write that was
not certainly overwritten before the read was sent, and that was sent before the read completed.
"""

import asyncio
import itertools
import math
import os
import random
from dataclasses import dataclass

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.server.commands import Commands
from pyiscsi_target.storage.file.workers import Workers
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB, config_of, serving

BLOCK = 512
BLOCKS = 96  # few, so that commands overlap
FIRST = 2 * MIB // BLOCK - BLOCKS // 2  # the range crosses a block boundary of images
DEPTH = 8
NODES = ("iqn.2026-11.example.test:one", "iqn.2026-11.example.test:two")


@dataclass
class Write:
    number: int
    sent: float
    completed: float = math.inf


def content(number, block):
    return ((number << 32 | block).to_bytes(8) * (BLOCK // 8)) if number else bytes(BLOCK)


class Model:
    """The writes of each block, on a logical clock."""

    def __init__(self):
        self.clock = itertools.count(1)
        self.writes = [[Write(0, 0, 0)] for _ in range(BLOCKS)]

    def check(self, first, data, sent):
        for index in range(len(data) // BLOCK):
            writes = self.writes[first + index]
            latest = max(write.sent for write in writes if write.completed < sent)
            possible = [write.number for write in writes if write.completed >= latest]
            found = data[index * BLOCK : (index + 1) * BLOCK]
            assert found == found[:8] * (BLOCK // 8), f"block {first + index} is torn"
            assert any(found == content(number, first + index) for number in possible), (
                f"block {first + index} has write {int.from_bytes(found[:4])}, not {possible}"
            )


def evict(image):
    """Drop the clean pages of the image from the page cache, unless this is Windows."""
    if not hasattr(os, "posix_fadvise"):
        return
    with image.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def next_command(peer, model, source):
    """Return the tag and PDU of a random command, and a function that checks its result."""
    first = source.randrange(BLOCKS)
    blocks = source.choice([1, 3, 8, 16])
    if source.random() < 0.6:
        first, blocks = first // 8 * 8, source.choice([8, 16])  # whole pages allow direct I/O
    blocks = min(blocks, BLOCKS - first)
    sent = next(model.clock)
    if source.random() < 0.5:
        tag, pdu = peer.scsi(read_16(FIRST + first, blocks), read_bytes=blocks * BLOCK)

        def check(data):
            assert len(data) == blocks * BLOCK
            model.check(first, data, sent)

        return tag, pdu, check
    write = Write(sent, sent)
    for writes in model.writes[first : first + blocks]:
        writes.append(write)
    data = b"".join(content(write.number, first + index) for index in range(blocks))
    cdb = write_16(FIRST + first, blocks, fua=source.random() < 0.6)
    tag, pdu = peer.scsi(cdb, data=data, immediate_bytes=source.choice([len(data)] * 7 + [0]))
    return tag, pdu, lambda _: setattr(write, "completed", next(model.clock))


async def run_node(peer, model, source, image, commands):
    checks = {}
    while commands or checks:
        while commands and len(checks) < DEPTH:
            commands -= 1
            if source.random() < 0.2:
                evict(image)
            tag, pdu, checks[tag] = next_command(peer, model, source)
            await peer.send(pdu)
        finished = len(peer.finished)
        await peer.receive_one()
        for tag in peer.finished[finished:]:
            done = await peer.finish(tag)
            assert done.status == 0
            checks.pop(tag)(done.data)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("name", "commands"),
    [
        ("disk.img", 200),
        ("disk.vhdx", 200),
        ("disk.vhd", 200),
        pytest.param("disk.vhd", 1000, marks=pytest.mark.exhaustive),
        pytest.param("disk.img", 1000, marks=pytest.mark.exhaustive),
        pytest.param("disk.vhdx", 1000, marks=pytest.mark.exhaustive),
    ],
)
async def test_every_read_returns_a_current_write(tmp_path, monkeypatch, io_engine, name, commands):
    await run_model(tmp_path, monkeypatch, name, commands, "auto")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["disk.img", pytest.param("disk.vhdx", marks=pytest.mark.slow)])
@pytest.mark.parametrize("timeouts_s", [[60], [0, 1e-5, 1e-4]], ids=["in time", "missed"])
async def test_batches_on_the_thread_route_return_current_writes(
    tmp_path, monkeypatch, name, timeouts_s
):
    """The event loop never backs off here, and stops waiting at any point of a batch."""
    sizes, run_batch = [], Workers.run_batch

    def run_with_timeout(self, jobs, timeout_s):
        sizes.append(len(jobs))
        run_batch(self, jobs, timeouts_s[len(sizes) % len(timeouts_s)])
        return math.inf  # so many calls have ended that no time counts as lost

    monkeypatch.setattr(Workers, "run_batch", run_with_timeout)
    await run_model(tmp_path, monkeypatch, name, 200, "threads")
    assert sizes, "no batch has run"


async def run_model(tmp_path, monkeypatch, name, commands, io_route):
    submitted, complete = [], Commands._complete_submitted

    def count(self, completions):
        submitted.append(len(completions))
        complete(self, completions)

    monkeypatch.setattr(Commands, "_complete_submitted", count)
    disk = {"path": name, "size": 16 * MIB, "io_route": io_route}
    config = config_of(tmp_path, disks={"disk": disk})
    model, source = Model(), random.Random(commands)
    async with serving(config, tmp_path) as live:
        peers = [await live.log_in(initiator=node) for node in NODES]
        for key, peer in enumerate(peers, 1):
            await reserve_out(peer, REGISTER, 0, key)
        await reserve_out(peers[0], RESERVE, 1, 0)
        await asyncio.gather(
            *(run_node(peer, model, source, tmp_path / name, commands) for peer in peers)
        )
        whole = await peers[0].command(read_16(FIRST, BLOCKS), read_bytes=BLOCKS * BLOCK)
        model.check(0, whole.data, next(model.clock))
    assert submitted, "no command completed through a callback"
    evict(tmp_path / name)
    async with serving(config, tmp_path) as live:
        peer = await live.log_in()
        again = await peer.command(read_16(FIRST, BLOCKS), read_bytes=BLOCKS * BLOCK)
        assert again.data == whole.data, "the page cache and the medium disagree"
