"""Polling for the next command, with a clock and a selector of the test."""

import asyncio
import selectors
from dataclasses import dataclass, field

import pytest

from pyiscsi_target.server.transport import busy_poll
from pyiscsi_target.server.transport.busy_poll import Polling, polling_for
from pyiscsi_target.util.event_loop import PollingEventLoop, has_more_to_do

OWN, OTHER = 5, 6
Ready = list[tuple[selectors.SelectorKey, int]]


def readable(*fds):
    return [(selectors.SelectorKey(fd, fd, 0, None), selectors.EVENT_READ) for fd in fds]


@dataclass
class World:
    """An initiator that sends at certain times. Every look at the selector takes 1 us."""

    now_s: float = 1.0
    sends_at_s: list[float] = field(default_factory=list)
    others: tuple[int, ...] = ()
    looks: int = 0
    reads: int = 0

    def __post_init__(self):
        self.polling = Polling(self, window_s=100e-6, clock=lambda: self.now_s)

    def select(self, timeout):
        self.looks += 1
        self.now_s += 1e-6
        if self.others:
            return readable(*self.others)
        return readable(OWN) if self.sends_at_s and self.sends_at_s[0] <= self.now_s else []

    def read(self):
        self.reads += 1
        del self.sends_at_s[0]
        return True

    def wake(self, *, after_s, answers=()):
        """The event loop wakes the connection. `answers`: when more comes, counted from then."""
        self.now_s += after_s
        self.sends_at_s = [self.now_s + answer_s for answer_s in answers]
        self.polling.continue_reading(OWN, self.now_s, self.read)


@pytest.fixture
def busy():
    """A connection whose initiator answers within 30 us, so it is polled for."""
    world = World()
    for _ in range(4):
        world.wake(after_s=30e-6)
    world.looks = 0
    return world


def test_an_initiator_that_answers_soon_is_polled_for(busy):
    busy.wake(after_s=30e-6, answers=(20e-6, 40e-6, 60e-6))
    assert busy.reads == 3


def test_a_slow_initiator_is_not_polled_for(busy):
    for _ in range(3):
        busy.wake(after_s=0.01, answers=(20e-6,))
    assert (busy.reads, busy.looks) == (0, 0)


def test_the_polling_ends_when_nothing_comes(busy):
    began_s = busy.now_s
    busy.wake(after_s=30e-6)
    assert busy.now_s - began_s < 30e-6 + 102e-6


def test_the_event_loop_polls_only_while_commits_follow_each_other():
    world, polled_at_s = World(), list[float]()
    polling = Polling(
        world,
        100e-6,
        lambda: world.now_s,
        lambda: polled_at_s.append(world.now_s),
    )
    for pause_s in (0.01, 0.01, 0.001, 0.01):
        world.now_s += pause_s
        polling.answered()
    assert polled_at_s == pytest.approx([1.021])


async def _one_event(loop):
    loop.patience_s = 10.0
    loop.expect_soon()
    await asyncio.to_thread(int)  # its end is an event like any other


def test_what_comes_ends_the_polling():
    loop = PollingEventLoop()
    try:
        loop.run_until_complete(asyncio.wait_for(_one_event(loop), 5))
        loop.run_until_complete(loop.shutdown_default_executor())
    finally:
        loop.close()


@pytest.mark.parametrize("others", [(OTHER,), (OWN, OTHER), (OTHER, OWN)])
def test_the_event_loop_serves_others_at_once(busy, others):
    busy.others = others
    busy.wake(after_s=30e-6, answers=(0,))
    assert (busy.reads, busy.looks) == (0, 1)


def test_the_event_loop_has_its_turn_amid_steady_work(busy):
    busy.wake(after_s=30e-6, answers=[step * 10e-6 for step in range(1000)])
    assert 80 < busy.reads < 110


async def test_other_event_loops_do_not_poll():
    assert polling_for(100e-6) is None


@pytest.mark.parametrize(
    ("window_s", "processors", "polls"), [(1e-4, 2, True), (1e-4, 1.5, False), (0, 2, False)]
)
def test_polling_needs_a_second_processor(monkeypatch, window_s, processors, polls):
    monkeypatch.setattr(busy_poll, "available_processors", lambda: processors)

    async def asked():
        return polling_for(window_s) is not None

    loop = PollingEventLoop()
    try:
        assert loop.run_until_complete(asked()) is polls
    finally:
        loop.close()


def test_the_event_loop_tells_whether_something_follows_in_this_round():
    """Then a connection sends its answers together with those that follow."""
    seen: list[bool] = []

    async def two_callbacks():
        loop = asyncio.get_running_loop()
        for _ in range(2):
            loop.call_soon(lambda: seen.append(has_more_to_do(loop)))
        await asyncio.sleep(0.001)

    with asyncio.Runner(loop_factory=PollingEventLoop) as runner:
        runner.run(two_callbacks())
    assert seen == [True, False]
