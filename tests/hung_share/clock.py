"""A clock that skips the time for which a share makes its callers wait.

It skips only while no thread of the test or of its child processes can run, and it stops at each
deadline. A wait of minutes therefore takes milliseconds, and a busy machine makes no thread late.
A thread that waits for a real drive would count as idle, so the test's files must be in memory.

The clock replaces those of the event loop and of `util.deadlines`. Child processes keep their own.
"""

import asyncio
import os
import resource
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from math import inf

import pytest

from pyiscsi_target.util import deadlines
from tests.support.system.capabilities import MOUNTS

# Real time passes this slowly for threads. It must not for the event loop, which also polls.
_REAL_SPEED = 0.02
_TICK_S = 0.5  # the event loop's timers may be this late, which saves steps
_POLL_S = 0.0001
_STEP_PAUSE_S = 0.002  # or skipping without an end would keep a processor busy


class Clock:
    def __init__(self):
        self._skipped_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._joins = {}  # the deadline of each `Thread.join`, by the event that ends it
        self._children = []
        self._older_threads = {*threading.enumerate()} - {threading.current_thread()}

    def monotonic(self):
        """Return the time of the threads."""
        return self._skipped_s + _REAL_SPEED * time.monotonic()

    @contextmanager
    def installed(self):
        start_process = subprocess.Popen.__init__

        def start_and_note(process, *arguments, **options):
            start_process(process, *arguments, **options)
            self._children.append(process)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self._loop, "time", lambda: time.monotonic() + self._skipped_s)
            patch.setattr(deadlines, "time", self)
            patch.setattr(deadlines, "Thread", _thread_class(self, self._joins))
            patch.setattr(deadlines, "_stalled", {})
            patch.setattr(subprocess.Popen, "__init__", start_and_note)
            yield self

    async def sleep(self, length_s):
        """Skip some time, and return when all work has ended or waits."""

        def skip_all(end_s):
            self._wait_until_idle()
            while self._skipped_s < end_s:
                self._skip(end_s)
                self._wait_until_idle()

        await asyncio.to_thread(skip_all, self._skipped_s + length_s)

    @contextmanager
    def skipping(self):
        """Skip from each deadline to the next, for a block that waits for a share that hangs."""
        has_ended = threading.Event()

        def skip_all():
            while not has_ended.wait(_STEP_PAUSE_S):
                self._wait_until_idle(has_ended)
                self._skip(self._skipped_s + _TICK_S)

        skipper = threading.Thread(target=skip_all)
        skipper.start()
        try:
            yield
        finally:
            has_ended.set()
            skipper.join()

    @contextmanager
    def delaying(self, share, response_s):
        """Make a share respond to each request at the time `response_s(request, now_s)`."""
        due_s, has_work, has_ended = {}, threading.Event(), threading.Event()

        def holds(request):
            time_s = response_s(request, self._skipped_s)
            if time_s > self._skipped_s:
                due_s[request] = time_s
            return request in due_s

        def skip_and_respond():
            while not has_ended.is_set():
                has_work.wait()
                has_work.clear()
                while due_s and not has_ended.is_set():
                    self._wait_until_idle(has_ended)
                    self._skip(min(due_s.copy().values()))
                    due = [request for request in [*due_s] if due_s[request] <= self._skipped_s]
                    for request in due:
                        del due_s[request]
                    share.respond(due)

        responder = threading.Thread(target=skip_and_respond)
        responder.start()
        share.on_held = has_work.set
        try:
            with share.hanging(holds):
                yield
        finally:
            has_ended.set()
            has_work.set()
            responder.join()

    def _skip(self, until_s):
        """Advance to a time, or to an earlier deadline, and wake whatever waits for that."""
        loop_s = self._loop.time()
        timers_s = [timer.when() - loop_s for timer in [*self._loop._scheduled]]
        timer_s = min((left_s for left_s in timers_s if left_s > 0), default=inf)
        joins_s = [end_s - self.monotonic() for end_s in [*self._joins.values()]]
        step_s = min([max(timer_s, _TICK_S), *joins_s])
        self._skipped_s = min(until_s, self._skipped_s + max(0, step_s))
        for event, end_s in self._joins.copy().items():
            if end_s <= self.monotonic():
                event.set()
        if loop_s + timer_s <= self._loop.time():
            self._loop.call_soon_threadsafe(lambda: None)

    def _wait_until_idle(self, has_ended=None):
        """Return when all other threads wait for something, or when `has_ended` is set."""
        while not (has_ended and has_ended.is_set()):
            switches = _switches_of_other_threads()  # or two could alternate unnoticed
            is_running = any(map(_is_running, self._other_threads()))
            if not is_running and switches == _switches_of_other_threads():
                return
            time.sleep(_POLL_S)

    def _other_threads(self):
        """Yield the directories of the threads in /proc."""
        for thread in {*threading.enumerate()} - {*self._older_threads, threading.current_thread()}:
            yield f"/proc/self/task/{thread.native_id}"
        for child in [child for child in self._children if child.returncode is None]:
            with suppress(FileNotFoundError, ProcessLookupError):
                tasks = f"/proc/{child.pid}/task"
                yield from (f"{tasks}/{thread}" for thread in os.listdir(tasks))


def _thread_class(clock, joins):
    """Return a class of threads whose `join` follows the clock, and lists itself in `joins`."""

    class Thread(threading.Thread):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            self._has_ended = False
            self._joiners = []

        def run(self):
            try:
                super().run()
            finally:
                self._has_ended = True
                for event in self._joiners:
                    event.set()

        def join(self, timeout=None):
            if timeout is not None:
                event = threading.Event()
                self._joiners.append(event)
                joins[event] = clock.monotonic() + timeout
                if not self._has_ended:
                    event.wait(timeout / _REAL_SPEED)
                del joins[event]
            if timeout is None or self._has_ended:
                super().join()

    return Thread


def _switches_of_other_threads():
    process = resource.getrusage(resource.RUSAGE_SELF)
    return process.ru_nvcsw - resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def _is_running(thread):
    try:
        fd = os.open(f"{thread}/stat", os.O_RDONLY)
        try:
            return os.read(fd, 100).rpartition(b") ")[2].startswith(b"R")
        finally:
            os.close(fd)
    except FileNotFoundError, ProcessLookupError:
        return True  # it is just starting or ending


@contextmanager
def simulated_time(directory):
    """Install a `Clock` and yield it, with a file system in memory at the new `directory`."""
    MOUNTS.require()
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=700", "test", directory], check=True)
    try:
        with Clock().installed() as clock:
            yield clock
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)
