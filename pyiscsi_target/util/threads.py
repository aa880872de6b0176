"""Await blocking calls that may hang or that cannot be cancelled."""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from threading import Thread

from .deadlines import Watchdog, watchdogs


@asynccontextmanager
async def stall_timeout(stall_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but each file call of the block's threads restarts the timeout."""
    loop = asyncio.get_running_loop()
    watchdog = Watchdog()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if (left_s := watchdog.left_s(stall_s)) > 0:
            timer = loop.call_later(left_s, check)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(stall_s, check)
        try:
            with watchdogs.set((*watchdogs.get(), watchdog)):
                yield
        finally:
            timer.cancel()


async def result_of[R](future: asyncio.Future[R]) -> R:
    """Return the result of a future, which continues if the caller is cancelled.

    Unlike `asyncio.shield`, this logs no traceback if the future then fails and its owner
    retrieves the exception.
    """
    if not future.done():
        await asyncio.wait((future,))
    return future.result()


def _forget(result: object) -> None:
    pass


async def run_in_thread[R](call: Callable[[], R], discard: Callable[[R], object] = _forget) -> R:
    """Run a call that may hang in a dedicated daemon thread.

    `asyncio.to_thread` shares a small pool, which hung calls would exhaust. If the caller is
    cancelled, the call continues and `discard` receives its result. Exceptions propagate. The call
    sees the caller's context variables.
    """
    outcome: Future[R] = Future()

    def run() -> None:
        try:
            result = call()
        except BaseException as error:
            with suppress(InvalidStateError):
                outcome.set_exception(error)
            return
        try:
            outcome.set_result(result)
        except InvalidStateError:  # the caller was cancelled
            discard(result)

    thread = Thread(target=copy_context().run, args=(run,), daemon=True)
    thread.start()
    try:
        result = await asyncio.wrap_future(outcome)
    except asyncio.CancelledError:
        # The call finished just as the caller was cancelled, so nobody will use its result.
        if not outcome.cancel() and outcome.exception() is None:
            discard(outcome.result())
        raise
    finally:
        if not outcome.cancelled():
            thread.join()  # the thread is about to exit, so this does not block
    return result
