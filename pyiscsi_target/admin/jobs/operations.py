"""Runs the web UI's long actions for it, so that they survive a restart of the web process.

Each such operation has its own worker process, and none waits for another or for a job. A result is
kept until the web process dismisses it. Operations end with the server, which is safe because every
action must survive being killed.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from ..control import ControlError, Json
from ..control.dispatcher import Handler
from ..control.requests import OperationRequest, Request, StartOperationRequest
from .process import KILLED, ActionRun, RunProgress, RunResult, Worker

RUNNING_MAX = 8
FINISHED_MAX = 20  # the oldest result is dismissed first
CANCEL_S = 30.0  # for a cancelled worker to clean up, which it never does if a drive hangs


class _Operation:
    def __init__(self, summary: Json, run: ActionRun) -> None:
        self.summary = summary
        self.worker = Worker()
        self._progress: RunProgress | None = None
        self.task = asyncio.create_task(self._run(run))

    async def _run(self, run: ActionRun) -> RunResult:
        try:
            return await self.worker.run(run, self._on_progress)
        except RuntimeError as error:  # no thread is available
            return RunResult(errors=[f"it could not be started: {error}"], ending="raised")
        except asyncio.CancelledError:
            return KILLED

    def cancel(self) -> None:
        if not self.worker.is_cancelling:
            asyncio.get_running_loop().call_later(CANCEL_S, self.task.cancel)
            self.worker.cancel()

    def _on_progress(self, progress: RunProgress) -> None:
        self._progress = progress

    def report(self) -> Json:
        return {
            "is_cancelling": self.worker.is_cancelling,
            "progress": self._progress and self._progress.model_dump(),
            "result": self.task.result().model_dump() if self.task.done() else None,
        }


class LongOperations:
    """The operations that are running or have a result, oldest first."""

    def __init__(self, file: Path, state_dir: Path) -> None:
        self._new_run = partial(
            ActionRun, config_file=str(file.absolute()), state_dir=str(state_dir.absolute())
        )
        self._by_id: dict[str, _Operation] = {}
        self._is_stopping = False

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers of the control requests."""
        return {
            "start_operation": self._start,
            "operations": self._list,
            "operation": self._report,
            "cancel_operation": self._cancel,
            "dismiss_operation": self._dismiss,
        }

    async def stop(self) -> None:
        """Kill the workers, and start no more."""
        self._is_stopping, operations, self._by_id = True, self._by_id, {}
        for operation in operations.values():
            operation.task.cancel()
        await asyncio.gather(
            *(pending.task for pending in operations.values()), return_exceptions=True
        )

    async def _start(self, request: StartOperationRequest) -> Json:
        """Run a web UI `action` in a worker process, unless its `id` is already in use."""
        finished = [key for key, operation in self._by_id.items() if operation.task.done()]
        if self._is_stopping:
            raise ControlError("the server is stopping; nothing was changed")
        if len(self._by_id) - len(finished) >= RUNNING_MAX:
            raise ControlError(f"{RUNNING_MAX} operations are running; wait until one has finished")
        if request.id not in self._by_id:
            origin: Any = request.origin and (request.origin, request.origin_detail)
            run = self._new_run(action=request.action, origin=origin)
            self._by_id[request.id] = _Operation(request.summary, run)
        for key in finished[:-FINISHED_MAX]:
            del self._by_id[key]
        return {}

    async def _list(self, request: Request) -> Json:
        """Return the `summaries` of all operations."""
        return {"summaries": [operation.summary for operation in self._by_id.values()]}

    async def _report(self, request: OperationRequest) -> Json:
        """Return an operation's `progress` and `result`, or `is_gone` if it is unknown."""
        if request.id not in self._by_id:
            return {"is_gone": True}
        return self._by_id[request.id].report()

    async def _cancel(self, request: OperationRequest) -> Json:
        """Ask an operation to stop."""
        if request.id in self._by_id:
            self._by_id[request.id].cancel()
        return {}

    async def _dismiss(self, request: OperationRequest) -> Json:
        """Forget an operation, if it has finished."""
        if request.id in self._by_id and self._by_id[request.id].task.done():
            del self._by_id[request.id]
        return {}
