"""Generated failovers: the times that the server reports agree with what really happened.

A story decides how the owner uses its disks, how it fails, and when another node takes over. It
runs against a real server on a clock that advances in steps of one second. The expected times come
from the story alone.
"""

import asyncio
import random
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial

import pytest

from pyiscsi_target.admin.control.requests import LiveRequest
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.iscsi.constants import RESERVED_TAG
from pyiscsi_target.server.close_reason import CloseReason
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.clock import ManualClock

TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
PREFIX = "iqn.2026-11.example.test:node"
FAILURES = ("reset", "killed service", "hang", "power", "move", "network", "reconnection")
SILENCING = ("power", "reset", "network")  # the owner's sessions fall silent when it fails
BUSY_S, CHECK_S, KEEPALIVE_S = 1, 3, 5  # the intervals of a node
PING_INTERVAL_S, PING_TIMEOUT_S = 30, 15  # the server's defaults
POLL_S = 1  # while someone watches
SHOWN_WITHIN_S = 7
NIGHT_S = 8 * 3600
CLOCK_STEPS_S = (0, 20, -20, NIGHT_S, -NIGHT_S)


@dataclass
class DiskStory:
    writes: str  # busy, occasional or idle
    interval_s: int | None
    taken_s: int  # when the next owner preempts or reserves
    resumed_s: int  # when it starts to write


@dataclass
class Story:
    """Times are seconds since the cluster started."""

    failure: str
    checks: str | None  # the command with which an owner checks its reservation, as Windows does
    has_keepalives: bool  # like Linux, it pings after it has received nothing for `KEEPALIVE_S`
    paths: int
    nodes: int
    keeps_isids: bool
    closes_sockets: bool  # without power, as when the process of a virtual machine is killed
    outage: tuple[int, int] | None  # an earlier reconnection, after which the owner carries on
    failed_s: int
    returned_s: int  # after a reset
    disks: list[DiskStory]
    clock_step: tuple[int, int]  # when the wall clock jumps, and by how much
    settle_s: int = 90  # at the end, for sessions to time out and alerts to be raised

    @classmethod
    def generate(cls, seed):
        rng = random.Random(seed)
        failure = FAILURES[seed % len(FAILURES)]
        outage = None
        failed_s = rng.randint(10, 70)
        if failure != "reconnection" and rng.random() < 0.3:
            outage = failed_s, failed_s + rng.randint(1, 12)
            failed_s += rng.randint(50, 100)
        delay_s = rng.randint(1, 4) if failure == "move" else rng.randint(10, 45)
        if failure == "reconnection":
            outage = failed_s, failed_s + delay_s
        disks = []
        for _ in range(rng.randint(1, 3)):
            writes = rng.choice(("busy", "occasional", "idle"))
            interval_s = {"busy": BUSY_S, "occasional": rng.randint(5, 40), "idle": None}[writes]
            taken_s = failed_s + delay_s + rng.randint(0, 8)
            disks.append(DiskStory(writes, interval_s, taken_s, taken_s + rng.randint(0, 15)))
        return cls(
            failure=failure,
            checks=rng.choice(("read", "reserve", None, None)),
            has_keepalives=failure == "hang" or rng.random() < 0.5,
            paths=rng.randint(1, 2),
            nodes=rng.randint(2, 3),
            keeps_isids=rng.random() < 0.5,
            closes_sockets=failure == "power" and rng.random() < 0.3,
            outage=outage,
            failed_s=failed_s,
            returned_s=failed_s + delay_s - rng.randint(1, min(20, max(1, delay_s - 8))),
            disks=disks,
            clock_step=(rng.randint(1, failed_s + delay_s - 1), rng.choice(CLOCK_STEPS_S)),
        )


class Node:
    def __init__(self, lab, key):
        self.lab, self.story, self.key = lab, lab.story, key
        self.name = f"{PREFIX}{key}"
        self.sessions = []
        self.boots = 0
        self.owned = set()  # the LUNs whose reservation it checks
        self.mounted = {}  # by LUN: when it started to write
        self.received_s = {}  # by session: when anything last arrived

    async def log_in(self):
        for path in range(self.story.paths):
            isid = bytes((0x40, 0, 0, 0, self.boots, path))
            session = await Session.connect(self.lab.portal, TARGET, Initiator(self.name, isid))
            self.sessions.append(session)
            self.lab.sessions.append(session)
            self.note_arrivals(session)
        for lun in self.lab.luns:
            await self.disk(lun)

    def note_arrivals(self, session):
        receive = session._connected.buffer_updated

        def note_and_receive(length):
            self.received_s[session] = self.lab.clock.elapsed_s
            receive(length)

        session._connected.buffer_updated = note_and_receive

    async def disk(self, lun):
        for session in self.sessions:
            await session.ready(lun)
        return Reservations(self.sessions[0], lun)

    async def register(self, lun):
        await self.disk(lun)
        for session in self.sessions:
            await Reservations(session, lun).register_and_ignore(self.key)

    async def reserve(self, lun):
        await self.register(lun)
        await (await self.disk(lun)).reserve(self.key, TYPE)
        self.owned.add(lun)

    async def preempt(self, lun, owner):
        await self.register(lun)
        await (await self.disk(lun)).preempt(self.key, owner.key, TYPE)
        self.owned.add(lun)

    async def release(self, lun):
        self.owned.remove(lun)
        await (await self.disk(lun)).release(self.key, TYPE)
        for session in self.sessions:
            await session.ready(lun)
            await Reservations(session, lun).register_and_ignore(0)

    async def mount(self, lun):
        self.mounted[lun] = self.lab.clock.elapsed_s

    async def fall_silent(self):
        for session in self.sessions:
            session._connected._transport.pause_reading()
        self.sessions = []

    async def hang_up(self):
        for session in self.sessions:
            session.drop()
        self.sessions = []
        await self.lab.live.until(lambda: not self.lab.sessions_of(self))

    async def fail(self):
        self.mounted.clear()
        if self.story.failure != "move":
            self.owned.clear()
        if self.story.closes_sockets:
            await self.hang_up()
        elif self.story.failure in SILENCING:
            await self.fall_silent()

    async def boot(self):
        """Look at the disks and register, without using them."""
        if not self.story.keeps_isids:
            self.boots += 1
        await self.log_in()
        for lun in self.lab.luns:
            await (await self.disk(lun)).read_reservation()
            await self.register(lun)

    async def pass_second(self, now_s):
        if not self.sessions:
            return
        for lun, since_s in self.mounted.items():
            interval_s = self.story.disks[lun].interval_s
            if now_s == since_s or (interval_s and (now_s - since_s) % interval_s == 0):
                await self.disk(lun)
                await self.sessions[now_s % self.story.paths].write(lun, 0, bytes(512))
        if self.story.checks and now_s % CHECK_S == 0:
            for lun in self.owned:
                disk = await self.disk(lun)
                if self.story.checks == "read":
                    await disk.read_reservation()
                else:
                    await disk.reserve(self.key, TYPE)
        for session in self.sessions:
            if self.story.has_keepalives and now_s - self.received_s[session] >= KEEPALIVE_S:
                await session.ping()
        if self.story.failure == "hang" and now_s % KEEPALIVE_S == 0:  # a path checker still runs
            await self.disk(0)

    def owes_ping_reply(self):
        running = {session.initiator.isid for session in self.sessions}
        return any(
            session.login_result.isid in running
            and session.connection._engine._ping_ttt != RESERVED_TAG
            for session in self.lab.sessions_of(self)
        )


class Lab:
    """Plays a story, and records what the server reports."""

    def __init__(self, story, live, clock, is_watched):
        self.story, self.live, self.clock, self.is_watched = story, live, clock, is_watched
        self.portal = Portal(*live.address())
        self.luns = range(len(story.disks))
        self.nodes = [Node(self, key) for key in range(1, story.nodes + 1)]
        self.sessions = []
        self.alerts = set()
        self.timed_out_s = None  # when the server first closed a session for its silence
        self.silent_from_s = None  # when the status first showed that the owner does not respond
        self.failovers = []

    def sessions_of(self, node):
        sessions = self.live.app.connections.sessions.by_tsih.values()
        return [one for one in sessions if one.login_result.initiator_name == node.name]

    def schedule(self):
        story, steps = self.story, defaultdict(list)
        owner, *others = self.nodes
        steps[0] += [node.log_in for node in self.nodes]
        for lun in self.luns:
            steps[0] += [partial(owner.reserve, lun), partial(owner.mount, lun)]
            if not story.checks:  # as with fence_scsi
                steps[0] += [partial(node.register, lun) for node in others]
        steps[story.clock_step[0]].append(self.step_clock)
        if story.outage:
            steps[story.outage[0]].append(owner.hang_up)
            steps[story.outage[1]].append(owner.log_in)
        if story.failure == "reconnection":
            return steps
        steps[story.failed_s].append(owner.fail)
        if story.failure == "reset":
            steps[story.returned_s].append(owner.boot)
        for lun, disk in enumerate(story.disks):
            heir = others[lun % len(others)]
            if story.failure == "move":
                steps[story.failed_s].append(partial(owner.release, lun))
                steps[disk.taken_s].append(partial(heir.reserve, lun))
            else:
                steps[disk.taken_s].append(partial(heir.preempt, lun, owner))
            steps[disk.resumed_s].append(partial(heir.mount, lun))
        if story.failure == "network":
            steps[max(steps) + 1].append(owner.boot)
        return steps

    async def step_clock(self):
        self.clock.wall_step_s = self.story.clock_step[1]

    async def play(self):
        steps = self.schedule()
        for now_s in range(max(steps) + self.story.settle_s):
            self.clock.elapsed_s = now_s
            for _ in range(4):  # for the server's timers
                await asyncio.sleep(0)
            for step in steps[now_s]:
                await step()
            for node in self.nodes:
                await node.pass_second(now_s)
            if self.is_watched:
                await self.watch()
            await self.live.until(lambda: not any(node.owes_ping_reply() for node in self.nodes))
            self.alerts.update((one.kind, one.subject) for one in self.live.app.alerts.find())
            reasons = [event["reason"] for event in self.live.events("connection_lost")]
            if self.timed_out_s is None and CloseReason.PING_TIMEOUT in reasons:
                self.timed_out_s = now_s
        self.failovers = self.live.app.status.report()["failovers"]
        for failover in self.failovers:
            disk = self.story.disks[int(failover["disk"].removeprefix("disk"))]
            first_write = datetime.fromisoformat(failover["steps"][-1]["time"])
            assert time.time() - first_write.timestamp() == self.clock.elapsed_s - disk.resumed_s

    async def watch(self):
        status = (await self.live.app.handlers["live"](LiveRequest(after=1e12)))["status"]
        of_owner = [one for one in status["sessions"] if one["initiator"] == self.nodes[0].name]
        is_responding = any(session["responding"] for session in of_owner)
        if of_owner and not is_responding and self.silent_from_s is None:
            self.silent_from_s = self.clock.elapsed_s


async def played(story, folder, monkeypatch, *, is_watched):
    folder.mkdir()
    disks = {f"disk{lun}": {"path": "ram:", "size": MIB} for lun in range(len(story.disks))}
    async with serving(config_of(folder, server={"poll_us": 0}, disks=disks), folder) as live:
        with monkeypatch.context() as patch:
            lab = Lab(story, live, ManualClock(patch), is_watched)
            try:
                await lab.play()
            finally:
                for session in lab.sessions:
                    session.drop()
    return lab


def check_times(story, failovers):
    """The oracle."""
    if story.failure == "reconnection":
        assert failovers == []
        return
    reported = {failover["disk"]: failover for failover in failovers}
    assert len(reported) == len(failovers) == len(story.disks)
    for lun, disk in enumerate(story.disks):
        failover = reported[f"disk{lun}"]
        duration_s, gap_s = failover["duration_s"], failover["gap_s"]
        true_s = disk.taken_s - story.failed_s
        is_known = disk.writes == "busy" or bool(story.checks) or story.failure == "move"
        assert gap_s >= disk.resumed_s - story.failed_s
        if disk.writes == "busy":
            assert 0 <= gap_s - (disk.resumed_s - story.failed_s) <= BUSY_S
            assert 0 <= duration_s - true_s <= BUSY_S
        elif story.failure == "move":
            assert duration_s == true_s
        elif story.checks:
            assert 0 <= duration_s - true_s <= CHECK_S
        else:
            interval_s = KEEPALIVE_S if story.has_keepalives else PING_INTERVAL_S
            assert duration_s - true_s <= interval_s + 1  # pings are due once a second
            if story.failure in SILENCING:
                assert duration_s >= true_s
        assert failover["was_busy"] == (disk.writes == "busy")
        assert failover["is_estimate"] == (not is_known)
        assert failover["is_move"] == (story.failure == "move")


def notifications(lab):
    """Count the logged events that are sent as notifications."""
    alerts = [(event["kind"], event["initiator"]) for event in lab.live.events("problem")]
    takeovers = [(event["disk"], event["to"]) for event in lab.live.events("takeover")]
    return Counter(alerts + takeovers)


def check_watching(story, watched, unwatched):
    """Watching makes no time less accurate, closes no session early and adds no notification."""
    for seen, unseen in zip(watched.failovers, unwatched.failovers, strict=True):
        for key in ("disk", "from", "to", "gap_s"):
            assert seen[key] == unseen[key]
        true_s = story.disks[int(seen["disk"].removeprefix("disk"))].taken_s - story.failed_s
        if not seen["is_estimate"]:
            assert seen["duration_s"] == unseen["duration_s"]
        elif story.failure in SILENCING:  # otherwise no sign of life tells when it failed
            assert true_s <= seen["duration_s"] <= min(unseen["duration_s"], true_s + POLL_S)
    if watched.timed_out_s is not None:
        assert watched.timed_out_s >= story.failed_s - POLL_S + PING_INTERVAL_S + PING_TIMEOUT_S
    assert watched.alerts <= unwatched.alerts
    assert notifications(watched) <= notifications(unwatched)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(("checks", "writes"), [("read", "idle"), (None, "busy"), (None, "idle")])
async def test_owner_that_was_reset_and_returns_is_ignored(checks, writes, tmp_path, monkeypatch):
    disk = DiskStory(writes, BUSY_S if writes == "busy" else None, taken_s=18, resumed_s=19)
    story = replace(
        Story.generate(0),
        failure="reset",
        checks=checks,
        outage=None,
        failed_s=7,
        returned_s=15,
        disks=[disk],
        clock_step=(7, NIGHT_S),
        settle_s=1,
    )
    lab = await played(story, tmp_path / "lab", monkeypatch, is_watched=False)
    check_times(story, lab.failovers)


@pytest.mark.slow
@pytest.mark.exhaustive(after=3)
@pytest.mark.parametrize("seed", range(15 * len(FAILURES)))
async def test_reported_times_agree_with_the_story(seed, tmp_path, monkeypatch):
    story = Story.generate(seed)
    print(story)
    unwatched = await played(story, tmp_path / "unwatched", monkeypatch, is_watched=False)
    check_times(story, unwatched.failovers)

    watched = await played(story, tmp_path / "watched", monkeypatch, is_watched=True)
    check_times(story, watched.failovers)
    check_watching(story, watched, unwatched)
    if story.failure in SILENCING and not story.closes_sockets:
        assert story.failed_s < watched.silent_from_s <= story.failed_s + SHOWN_WITHIN_S
    else:
        assert watched.silent_from_s is None
