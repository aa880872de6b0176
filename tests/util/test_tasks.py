import asyncio
import errno

import pytest

from pyiscsi_target.state.store import StateError
from pyiscsi_target.util.tasks import STOP, BackgroundTasks, periodically
from tests.support.servers.live import recording


def failures(records):
    return [str(one.exc_info[1]) for one in records if one.msg == "internal_error"]


async def test_a_timer_survives_failures_and_logs_repeated_ones_once():
    outcomes = [
        RuntimeError("no thread"),
        RuntimeError("no thread"),
        None,
        TypeError("other"),
        STOP,
    ]

    async def callback():
        if isinstance(outcome := outcomes.pop(0), Exception):
            raise outcome
        return outcome

    with recording() as records:
        await periodically(callback, lambda: 0)
    assert not outcomes
    assert failures(records) == ["no thread", "other"]


async def test_wake_event_interrupts_the_interval():
    wake, calls, tasks = asyncio.Event(), asyncio.Queue[bool](), BackgroundTasks()
    timer = periodically(lambda: calls.put_nowait(wake.is_set()), 3600, immediately=True, wake=wake)
    task = tasks.start(timer)
    await calls.get()
    wake.set()
    assert await calls.get() is False
    await tasks.close()
    assert task.cancelled()


async def test_a_failed_task_is_logged_and_others_continue():
    async def fail():
        raise RuntimeError("broken")

    tasks = BackgroundTasks()
    with recording() as records:
        other = tasks.start(asyncio.sleep(3600))
        await asyncio.wait([tasks.start(fail())])
    assert failures(records) == ["broken"]
    assert not other.done()
    await tasks.close()


@pytest.mark.parametrize("error", [OSError(errno.EIO, "failed", "state"), StateError("state: bad")])
async def test_failure_of_a_drive_is_logged_without_a_traceback(error):
    async def fail():
        raise error

    with recording() as records:
        await asyncio.wait([BackgroundTasks().start(fail())])
    (record,) = records
    assert (record.msg, record.exc_info) == ("task_failed", None)
    assert record.event_fields["reason"].startswith("state: ")
