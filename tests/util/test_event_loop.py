"""The data path's rounds, on real descriptors."""

import asyncio
import os
import signal
import socket
import sys
from contextlib import ExitStack, closing
from itertools import pairwise
from unittest.mock import Mock

import pytest

from pyiscsi_target.util import event_loop
from pyiscsi_target.util.event_loop import PollingEventLoop, running_reactor
from tests.support.servers.live import run_on_server_loop

WINDOW_S = 0.001


@pytest.fixture(params=["polling", "portable", "asyncio"])
def run(request, monkeypatch):
    """Run a coroutine on each kind of loop. Windows and macOS use the portable selector."""
    factory = None if request.param == "asyncio" else PollingEventLoop
    with asyncio.Runner(loop_factory=factory) as runner:
        if request.param == "portable":
            reactor = runner.get_loop().reactor
            monkeypatch.setattr(reactor, "_poll", reactor._poll_portably)
        yield lambda main: runner.run(asyncio.wait_for(main, 30))


@pytest.fixture
def add_reader():
    """Return a function that registers `on_byte` for a new socket, and returns its peer."""
    with ExitStack() as opened:

        def add(on_byte):
            near, far = map(opened.enter_context, socket.socketpair())
            running_reactor().add_reader(near.fileno(), lambda: on_byte(near.recv(1)))
            return far

        yield add


def test_deferred_work_follows_all_ready_readers(run, add_reader):
    seen = []

    async def main():
        done = asyncio.Event()

        def on_byte(byte):
            seen.append("read")
            running_reactor().defer(lambda: (seen.append("deferred"), done.set()))

        for _ in range(2):
            add_reader(on_byte).send(b"x")
        await done.wait()

    run(main())
    assert seen == ["read", "read", "deferred", "deferred"]


def test_a_scheduled_callback_runs_before_the_next_read(run, add_reader):
    seen = []

    async def main():
        done = asyncio.Event()

        def on_byte(byte):
            seen.append(byte)
            callback = done.set if byte == b"b" else lambda: seen.append("scheduled")
            asyncio.get_running_loop().call_soon(callback)

        add_reader(on_byte).send(b"ab")
        await done.wait()

    run(main())
    assert seen == [b"a", "scheduled", b"b"]


@pytest.mark.parametrize("schedule", ["defer", "call_soon"])
def test_yielded_work_follows_the_next_reader_and_what_that_schedules(add_reader, schedule):
    seen = []

    async def main():
        reactor, done = running_reactor(), asyncio.Event()
        call_later = reactor.defer if schedule == "defer" else asyncio.get_running_loop().call_soon

        def on_byte(byte):
            seen.append(byte)
            if byte == b"a":
                reactor.call_next_round(lambda: (seen.append("yielded"), done.set()))
            else:
                call_later(lambda: seen.append("scheduled"))

        add_reader(on_byte).send(b"ab")
        await done.wait()

    run_on_server_loop(main())
    assert seen == [b"a", b"b", "scheduled", "yielded"]


def test_yielded_work_continues_while_asyncio_is_busy(run):
    async def main():
        seen = []
        running_reactor().call_next_round(lambda: seen.append("yielded"))
        for _ in range(3):
            await asyncio.sleep(0)
        return seen

    assert run(main()) == ["yielded"]


def test_the_loop_does_not_sleep_while_work_has_yielded(run):
    async def main():
        reactor, done = running_reactor(), asyncio.Event()
        reactor.call_next_round(lambda: reactor.call_next_round(done.set))
        return await done.wait()

    assert run(main())


def test_a_timer_that_a_reader_sets_ends_the_sleep(run, add_reader):
    async def main():
        loop = asyncio.get_running_loop()
        fired = loop.create_future()
        add_reader(lambda byte: loop.call_later(0.001, fired.set_result, byte)).send(b"x")
        return await fired

    assert run(main()) == b"x"


@pytest.mark.parametrize("schedule", ["defer", "call_next_round"])
def test_timers_threads_and_writers_are_served_amid_steady_work(run, add_reader, schedule):
    async def main():
        loop, reactor = asyncio.get_running_loop(), running_reactor()
        reactor.set_polling(WINDOW_S)
        peer = add_reader(lambda byte: peer.send(byte))
        peer.send(b"x")

        def again():
            getattr(reactor, schedule)(again)

        again()
        await asyncio.sleep(0.01)
        writable = asyncio.Event()
        loop.add_writer(peer, writable.set)
        await writable.wait()
        loop.remove_writer(peer)
        return await asyncio.to_thread(int, "7")

    assert run(main()) == 7


def test_a_failing_callback_loses_no_other(run, add_reader):
    errors = []

    async def main():
        loop, done = asyncio.get_running_loop(), asyncio.Event()
        loop.set_exception_handler(lambda _, context: errors.append(context["exception"]))

        def on_byte(byte):
            running_reactor().defer(lambda: 1 / 0)
            running_reactor().defer(done.set)
            raise KeyError

        add_reader(on_byte).send(b"x")
        await done.wait()

    run(main())
    assert [type(error) for error in errors] == [KeyError, ZeroDivisionError]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has eventfd")
def test_each_signal_of_an_eventfd_is_reported_once(run):
    async def main():
        fd, signals = os.eventfd(0, os.EFD_NONBLOCK), asyncio.Queue()
        running_reactor().add_eventfd(fd, lambda: signals.put_nowait(None))
        for _ in range(3):
            os.eventfd_write(fd, 1)
            await signals.get()
        await asyncio.sleep(0.01)
        running_reactor().remove_reader(fd)
        os.close(fd)
        return signals.qsize()

    assert run(main()) == 0


def polls_after(gaps_s, monkeypatch, work=lambda reactor: None, yield_s=0):
    """Return how long the loop polls after each event, with a simulated clock and selector."""
    loop, now_s, polled_s, gaps_s = PollingEventLoop(), 1.0, [], list(gaps_s)
    reactor, due_s = loop.reactor, now_s + gaps_s.pop(0)

    def poll(timeout_s, limit):
        nonlocal now_s, due_s
        if timeout_s:
            now_s = min(due_s, now_s + timeout_s)
        else:
            now_s += WINDOW_S / 100
            polled_s[-1] += WINDOW_S / 100
        if now_s < due_s:
            return []
        due_s = now_s + (gaps_s.pop(0) if gaps_s else 1e6)
        polled_s.append(0.0)
        return [(-1, 1)]

    def yield_processor():
        nonlocal now_s, yield_s
        now_s, yield_s = now_s + yield_s, 0

    monkeypatch.setattr(event_loop, "perf_counter", lambda: now_s)
    monkeypatch.setattr(event_loop, "_sched_yield", yield_processor)
    reactor._poll, reactor._direct_readers[-1] = poll, lambda: work(reactor)
    reactor.set_polling(WINDOW_S)
    reactor.select(100)
    loop.close()
    return [round(seconds / WINDOW_S, 1) for seconds in polled_s]


def test_only_a_prompt_event_is_followed_by_polling(monkeypatch):
    gaps_s = (1, 1, 1.5 * WINDOW_S, 0.5 * WINDOW_S, 1)
    assert polls_after(gaps_s, monkeypatch) == [0, 0, 0.5, 1, 0]


def test_a_series_of_commits_is_polled_for_longer(monkeypatch):
    polled = polls_after((1, WINDOW_S, 1), monkeypatch, lambda reactor: reactor.record_response())
    assert polled == [0, event_loop.LONG_WINDOWS, 0]


def test_waiting_for_a_thread_is_not_polled_for(monkeypatch):
    gaps_s = (1, WINDOW_S, WINDOW_S)
    assert polls_after(gaps_s, monkeypatch, lambda reactor: reactor.stop_polling()) == [0, 0, 0]


@pytest.mark.parametrize(
    ("latency_s", "yield_s", "polled"),
    [(0, 0, [5, 5, 5]), (1, 0, [0, 0, 0]), (0, 10 * WINDOW_S, [0, 0, 5])],
    ids=["fast disk", "slow disk", "busy processor"],
)
def test_polls_for_a_kernel_worker_only_on_a_fast_disk_and_idle_cpus(
    monkeypatch, latency_s, yield_s, polled
):
    """In the last case, only the first yield finds a busy program."""
    gaps_s = (1, event_loop.CONTENDED_S / 2, event_loop.CONTENDED_S)
    found = polls_after(gaps_s, monkeypatch, lambda it: it.expect_worker(latency_s), yield_s)
    assert found == polled


def test_the_reactor_reports_whether_other_callbacks_follow():
    """If so, a connection sends its responses together with those that follow."""
    seen = []

    async def two_callbacks():
        loop, done = asyncio.get_running_loop(), asyncio.Event()

        def record():
            seen.append(running_reactor().has_ready_callbacks())
            if len(seen) == 2:
                done.set()

        loop.call_soon(record)
        loop.call_soon(record)
        await done.wait()

    with asyncio.Runner(loop_factory=PollingEventLoop) as runner:
        runner.run(two_callbacks())
    assert seen == [True, False]


@pytest.mark.parametrize(("latency_s", "polled"), [(0, [5, 5]), (1, [0, 0])])
def test_only_a_fast_disk_is_polled_for(monkeypatch, latency_s, polled):
    assert polls_after((1, 1), monkeypatch, lambda it: it.expect_interrupt(latency_s)) == polled


@pytest.mark.parametrize("is_accepted", [False, True], ids=["dropped", "intruder"])
def test_wake_up_connection_must_arrive_in_time_and_be_our_own(monkeypatch, is_accepted):
    connect = socket.create_connection
    with socket.create_server(("127.0.0.1", 0)) as elsewhere, ExitStack() as opened:

        def divert(address, timeout_s):
            if is_accepted:
                opened.enter_context(connect(address))
            return connect(elsewhere.getsockname())

        monkeypatch.setattr(socket, "create_connection", divert)
        with pytest.raises(ConnectionError if is_accepted else TimeoutError):
            event_loop._loopback_pair()


@pytest.mark.parametrize("connects", [False, True], ids=["dropped", "closed immediately"])
def test_attempts_to_reconnect_back_off_while_the_loop_keeps_waking(monkeypatch, connects):
    with closing(PollingEventLoop()) as loop:
        now_s, attempts_s, timers = 0.0, [], []

        def attempt():
            attempts_s.append(now_s)
            if not connects:
                raise TimeoutError
            return socket.socketpair()

        monkeypatch.setattr(event_loop, "_loopback_pair", attempt)
        monkeypatch.setattr(loop, "time", lambda: now_s)
        monkeypatch.setattr(loop, "call_later", lambda *timer: timers.append(timer))
        while now_s < 20 and len(attempts_s) < 20:
            if timers:
                delay_s, callback = timers.pop()
                assert delay_s == 0.05
                assert loop.reactor.get_map(), "Windows cannot wait without a socket"
                now_s += delay_s
                callback()
            else:
                assert connects or not attempts_s
                loop._csock.close()
                loop._read_wake_ups()
    gaps_s = [later - earlier for earlier, later in pairwise(attempts_s)]
    assert gaps_s == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5], abs=0.051)


@pytest.mark.parametrize("failures", [0, 2])
@pytest.mark.parametrize("is_reset", [False, True])
def test_closed_wake_up_connection_is_replaced(monkeypatch, is_reset, failures):
    async def main():
        loop, signalled = asyncio.get_running_loop(), asyncio.Event()
        loop.add_signal_handler(signal.SIGUSR1, signalled.set)
        attempts = [*[OSError()] * failures, event_loop._loopback_pair()]
        monkeypatch.setattr(event_loop, "_loopback_pair", Mock(side_effect=attempts))
        monkeypatch.setattr(event_loop, "WAKE_UP_S", 0)
        old = loop._ssock
        if is_reset:
            old.send(b"unread")
        loop._csock.close()
        for _ in range(20):
            await asyncio.sleep(0)
        assert old.fileno() == -1
        assert [*loop.reactor.get_map()] == [loop._ssock.fileno()]
        assert not loop.reactor.select(0)
        await asyncio.to_thread(os.kill, os.getpid(), signal.SIGUSR1)
        await signalled.wait()

    with asyncio.Runner(loop_factory=PollingEventLoop) as runner:
        runner.run(asyncio.wait_for(main(), 30))
