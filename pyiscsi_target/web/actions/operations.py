"""Runs actions in the background, so that a client can follow them, leave, and cancel them.

An operation resembles a QMP job. It is listed while it runs, and if its client did not wait for it,
also afterwards until it is dismissed. Operations live in the web process and end with the server,
which is safe because every action must survive being killed.

Cancellation is cooperative, like Ctrl-C: the action's next progress report raises `Cancelled`, and
the action then cleans up as after any other error.
"""

import asyncio
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from threading import Event
from typing import Literal

from typing_extensions import TypedDict

from ...admin.actions.action import Action
from ...admin.actions.context import ActionContext, Outcome
from ...admin.control.schema import ProgressReport
from ...log import iso_time
from ...util.errors import ExpectedError

FINISHED_MAX = 20  # the oldest result is dismissed first

State = Literal["running", "cancelling", "succeeded", "failed", "cancelled"]

_log = logging.getLogger(__name__)


class Cancelled(ExpectedError):
    """The administrator has cancelled the operation."""


class UnknownOperation(ExpectedError):
    """No listed operation has the requested ID."""


class OperationReport(TypedDict):
    """An action that is running, or whose result has not been dismissed.

    `progress` is null before the first step, and for actions that report none. `output` has the
    result, and `errors` says why the operation has failed or what its cancellation has left behind.
    """

    id: str
    action: str
    title: str
    started: str
    state: State
    cancellable: bool
    progress: ProgressReport | None
    warnings: list[str]
    output: list[str]
    errors: list[str]


class Operation:
    """One run of an action. Its thread reports progress, and the event loop does all else."""

    def __init__(
        self,
        action: Action,
        context: ActionContext,
        run: Callable[[ActionContext, asyncio.Event], Awaitable[Outcome]],
    ) -> None:
        """Start `run` with a context that reports to this operation.

        It sets the event when it has checked the preview and begins the action.
        """
        self.id = secrets.token_hex(8)
        self.action = action
        self.is_detached = False  # whether a client was told to look for the result later
        self.is_reported = False  # whether a client has received the result
        self.warnings: list[str] = []
        self._started_s = time.time()
        self._progress: ProgressReport | None = None
        self._cancel = Event()
        self._was_cancelled = False
        context = replace(context, inform=self._inform, progress=self._step)
        self._begun = asyncio.Event()
        self.task = asyncio.ensure_future(run(context, self._begun))
        self.task.add_done_callback(lambda task: self._begun.set())
        self.task.add_done_callback(self._log_bug)

    def _log_bug(self, task: asyncio.Future[Outcome]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ExpectedError) and self.is_detached:
            _log.error("%s failed", self.action.command, exc_info=error)

    def _inform(self, level: int, text: str) -> None:
        if level >= logging.WARNING:
            self.warnings.append(text)

    @contextmanager
    def _step(self, name: str) -> Iterator[Callable[[int, int], None]]:
        def report(done_bytes: int, total_bytes: int) -> None:
            if self._cancel.is_set():
                self._was_cancelled = True
                raise Cancelled(f"it was cancelled while {name}")
            self._progress = {"step": name, "done_bytes": done_bytes, "total_bytes": total_bytes}

        report(0, 0)
        yield report

    async def wait_until_begun(self) -> None:
        """Wait until the action has begun or was rejected."""
        await self._begun.wait()

    def cancel(self) -> None:
        """Ask the action to stop. It may finish anyway if it is past its last progress report."""
        if not self.task.done():
            if not self.action.cancellable:
                raise ExpectedError(
                    f"`{self.action.command}` cannot be cancelled once it has begun"
                )
            self._cancel.set()
            self.is_detached = True  # whoever cancels it needs the result, too

    def report(self) -> OperationReport:
        """Describe the operation."""
        state, output, errors = self._result()
        return {
            "id": self.id,
            "action": self.action.model_dump(include={"action"})["action"],
            "title": _title(self.action),
            "started": iso_time(self._started_s),
            "state": state,
            "cancellable": self.action.cancellable,
            "progress": self._progress,
            "warnings": [*self.warnings],
            "output": output,
            "errors": errors,
        }

    def _result(self) -> tuple[State, list[str], list[str]]:
        if not self.task.done():
            return "cancelling" if self._cancel.is_set() else "running", [], []
        if (error := self.task.exception()) is None:
            outcome = self.task.result()
            return "failed" if outcome.errors else "succeeded", [*outcome.lines], [*outcome.errors]
        if not isinstance(error, ExpectedError):
            return "failed", [], [f"internal error: {error!r}; see the server's log"]
        return "cancelled" if self._was_cancelled else "failed", [], [*error.lines]


def _title(action: Action) -> str:
    """Return the title of the action's dialog. It never refers to a secret."""
    if action.button is None:
        return action.summary.removesuffix(".")
    values = {
        name: ", ".join(value) if isinstance(value, tuple) else value or ""
        for name, value in (action.model_dump() | action.model_dump(by_alias=True)).items()
    }
    return action.button.title.format_map(defaultdict(str, values))


class Operations:
    """The operations that clients can see, oldest first."""

    def __init__(self) -> None:
        self._by_id: dict[str, Operation] = {}

    def add(self, operation: Operation) -> None:
        """List an operation that has just started."""
        self._by_id[operation.id] = operation
        operation.task.add_done_callback(lambda task: self._finished(operation))

    def _finished(self, operation: Operation) -> None:
        if not operation.is_detached:
            self._by_id.pop(operation.id, None)
        for old in [one for one in self._by_id.values() if one.task.done()][:-FINISHED_MAX]:
            del self._by_id[old.id]

    def report(self) -> list[OperationReport]:
        """Describe all operations."""
        return [operation.report() for operation in self._by_id.values()]

    def get(self, operation_id: str) -> Operation:
        """Return a listed operation. Raises UnknownOperation."""
        if operation_id not in self._by_id:
            raise UnknownOperation(
                "there is no such operation; it was dismissed, or the server was restarted"
            )
        return self._by_id[operation_id]

    def dismiss(self, operation_id: str) -> None:
        """Stop listing a finished operation. Raises ExpectedError if it is still running."""
        if (operation := self._by_id.get(operation_id)) and not operation.task.done():
            raise ExpectedError("the operation is still running; cancel it or wait for it")
        self._by_id.pop(operation_id, None)
