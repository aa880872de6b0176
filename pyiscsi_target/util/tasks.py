"""Supervised background tasks and periodic timers.

asyncio reports the exception of a task only when the task is garbage collected, so a timer loop
whose task is still referenced would die silently. These helpers log every failure immediately, and
a periodic timer keeps running after one.
"""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from .errors import ExpectedError
from .os_errors import describe_os_error

STOP = object()  # a periodic callback returns this to end its timer

_log = logging.getLogger(__name__)


class BackgroundTasks:
    """A set of tasks whose failures are logged and that are cancelled together.

    Unlike in `asyncio.TaskGroup`, the failure of one task does not cancel the others.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background, and keep a reference to it until it ends."""
        task = asyncio.create_task(work, name=getattr(work, "__qualname__", None))
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log_failure(task.get_name(), error)

    async def close(self) -> None:
        """Cancel all tasks and wait for them to end."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def run_inline[T](work: Awaitable[T]) -> T:
    """Return the result of a coroutine that never suspends, without an event loop."""
    try:
        next(work.__await__())
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError(f"{work} needs an event loop")


async def uninterrupted[T](work: Awaitable[T]) -> T:
    """Await `work` to its end, and defer any cancellation of this task until then."""
    task = asyncio.ensure_future(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        # Retrieve the exception, so that asyncio does not log it.
        task.exception()
        raise cancelled
    return task.result()


async def periodically(
    callback: Callable[[], object],
    interval_s: float | Callable[[], float | None] | None,
    *,
    immediately: bool = False,
    wake: asyncio.Event | None = None,
) -> None:
    """Call `callback` repeatedly, until it returns `STOP` or the calling task is cancelled.

    The callback may be a coroutine function. If it raises, the exception is logged and the timer
    continues; consecutive identical failures are logged once.

    `interval_s` is the pause before each call, or a function that computes it. `immediately` skips
    the first pause. Setting `wake` ends a pause early, and the event is cleared before each call.
    With an interval of None, only `wake` triggers calls.
    """
    last_failure = None
    while True:
        if not immediately:
            await _pause(interval_s() if callable(interval_s) else interval_s, wake)
        immediately = False
        try:
            result = callback()
            if inspect.isawaitable(result):
                result = await result
        except Exception as error:
            if repr(error) != last_failure:
                _log_failure(getattr(callback, "__qualname__", "timer"), error)
            last_failure = repr(error)
            continue
        if result is STOP:
            return
        last_failure = None


async def _pause(duration_s: float | None, wake: asyncio.Event | None) -> None:
    if wake is None:
        assert duration_s is not None
        await asyncio.sleep(duration_s)
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(duration_s):
            await wake.wait()
    wake.clear()


def _log_failure(task: str, error: BaseException) -> None:
    # This imitates `log.log_event`, which cannot be imported because it is in a higher layer.
    if isinstance(error, ExpectedError | OSError):  # a drive can fail under any task
        reason = describe_os_error(error) or str(error)
        _log.error("task_failed", extra={"event_fields": {"task": task, "reason": reason}})
    else:
        _log.error("internal_error", exc_info=error, extra={"event_fields": {"task": task}})
