"""A blocking call that hangs, for code that gives its threads a time limit."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from types import ModuleType

import pytest

from pyiscsi_target.util import deadlines


@contextlib.contextmanager
def hanging_threads(module: ModuleType) -> Iterator[Callable[[], None]]:
    """Yield a function that hangs until the end of the block.

    Starting a `Thread` of the module waits until it has ended or hangs. Healthy threads therefore
    meet even the shortest time limit.
    """
    released = threading.Event()
    hung: set[threading.Thread] = set()

    def hang() -> None:
        hung.add(threading.current_thread())
        released.wait()

    class AwaitedThread(threading.Thread):
        def start(self) -> None:
            super().start()
            while self.is_alive() and self not in hung:
                self.join(0.001)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "Thread", AwaitedThread)
        patch.setattr(deadlines, "mount_table", list)  # other tests mount and unmount
        try:
            yield hang
        finally:
            released.set()
