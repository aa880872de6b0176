"""Blocking calls under a deadline."""

import threading
import time
from contextvars import ContextVar
from pathlib import Path

import pytest

from pyiscsi_target.util import deadlines
from pyiscsi_target.util.deadlines import run_unless_stalled
from tests.support.system.hung_threads import hanging_threads

NEVER_S = 600


def test_healthy_calls_share_one_thread_with_the_context_of_the_caller():
    variable = ContextVar("variable")
    variable.set("value")
    calls = dict.fromkeys(range(50), lambda: (threading.current_thread(), variable.get()))
    results = run_unless_stalled(calls, NEVER_S)
    assert [*results] == [*calls]
    ((thread, value),) = set(results.values())
    assert thread is not threading.current_thread()
    assert value == "value"


def test_exception_propagates():
    with pytest.raises(IndexError):
        run_unless_stalled({"a": [].pop, "b": list}, NEVER_S)


def test_calls_behind_many_hung_ones_are_made():
    with hanging_threads(deadlines) as hang:
        calls = dict.fromkeys(range(20), hang) | {"last": list}
        assert run_unless_stalled(calls, 0) == {"last": []}


def test_hung_directory_and_its_files_are_skipped_until_it_responds():
    share = Path("/share")
    keys = [share, share / "a" / "b", (share, "open"), Path("/other"), ("open", share)]
    calls = dict.fromkeys(keys, list)
    with hanging_threads(deadlines) as hang:
        assert run_unless_stalled({share: hang}, 0) == {}
        assert [*run_unless_stalled(calls, 0)] == [Path("/other"), ("open", share)]
    assert [*run_unless_stalled(calls, NEVER_S)] == [*calls]
    assert share not in deadlines._stalled


def test_slow_calls_are_awaited_while_any_of_them_ends(monkeypatch):
    """The last two calls end after the deadline, as counted from their start."""
    clock = [0.0]
    all_begun = threading.Barrier(4)

    class Thread(threading.Thread):
        def start(self):
            self.may_end = threading.Event()
            super().start()

        def join(self, timeout=None):
            if timeout < 1:
                time.sleep(0.001)
                return
            if not clock[0]:
                all_begun.wait()
            clock[0] += 6  # each wait for the deadline lets one call end, 6 s later
            self.may_end.set()
            super().join()

    def call():
        all_begun.wait()
        return threading.current_thread().may_end.wait()

    monkeypatch.setattr(deadlines, "time", type("Clock", (), {"monotonic": lambda: clock[0]}))
    monkeypatch.setattr(deadlines, "Thread", Thread)
    calls = dict.fromkeys(range(3), call)
    assert run_unless_stalled(calls, 10) == dict.fromkeys(calls, True)


def test_calls_stall_at_the_limit_on_threads(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert run_unless_stalled({"a": list}, NEVER_S) == {}
