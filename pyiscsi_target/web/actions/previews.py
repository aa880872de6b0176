"""An action is done as somebody has seen it, and once.

Each preview gets a random number, with which the action can be done. If the server, the config or
another administrator has changed something meanwhile, so that the preview would look different now,
nothing is done. A click that is repeated gets the answer of the first one.
"""

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import TypeVar

from ...admin.actions.action import Action
from ...admin.actions.context import ActionContext, Outcome
from ...admin.control import ControlError
from ...util.errors import ExpectedError
from ...util.os_errors import reason
from ...util.threads import run_in_thread

T = TypeVar("T")

KEPT_MAX = 100  # previews; the oldest is forgotten
LOOK_TIMEOUT_S = 20.0  # for folders and disks to answer
TURN_TIMEOUT_S = 30.0  # for another change to end


class Outdated(ExpectedError):
    """Nothing was done, because the preview is not true any more."""


@dataclass(frozen=True, slots=True)
class Preview:
    """What an action would do. `warnings`: what else to know. `mark`: of the config's content."""

    action: Action
    outcome: Outcome
    warnings: tuple[str, ...]
    mark: str


@dataclass(slots=True)
class _Seen:
    preview: Preview
    doing: asyncio.Task[Outcome] | None = None
    is_told: bool = False  # whether somebody has got the answer


class Previews:
    """The previews that the page has shown lately."""

    def __init__(self, site: ActionContext) -> None:
        self.site = site
        self._seen: dict[str, _Seen] = {}
        self._changing = asyncio.Lock()

    async def look(self, action: Action) -> tuple[str | None, Preview]:
        """What the action would do, and the number to do it with: None if it must be insisted on.

        Raises ExpectedError.
        """
        preview = await self._look(action)
        if preview.outcome.harmful:
            return None, preview
        number = secrets.token_urlsafe()
        self._seen[number] = _Seen(preview)
        if len(self._seen) > KEPT_MAX:
            del self._seen[next(iter(self._seen))]
        return number, preview

    async def _look(self, action: Action) -> Preview:
        def look() -> Preview:
            told: list[str] = []
            site = replace(self.site, dry_run=True, tell=lambda level, text: told.append(text))
            try:
                mark = sha256(site.file.read_bytes()).hexdigest()
            except OSError as error:
                raise ControlError(f"{site.file}: {reason(error)}") from error
            checked = action.from_page(site)
            outcome = checked.run(site)
            if not outcome.changes:
                raise ControlError("nothing would change: the config says that already")
            return Preview(checked, outcome, tuple(told), mark)

        return await answered(look)

    async def do(self, number: str) -> tuple[Preview, Outcome, bool]:
        """Do what the preview with this number has shown. Raises ExpectedError.

        Also returns whether this is the first answer.
        """
        seen = self._seen.get(number)
        if seen is None:
            raise Outdated(
                "nothing was done: the server was restarted since you looked, or that was long ago"
            )
        if seen.doing is None:
            seen.doing = asyncio.create_task(self._do(seen))
            seen.doing.add_done_callback(lambda task: task.exception())  # the client may be gone
        done = await asyncio.shield(seen.doing)
        is_first, seen.is_told = not seen.is_told, True
        return seen.preview, done, is_first

    async def _do(self, seen: _Seen) -> Outcome:
        try:
            async with asyncio.timeout(TURN_TIMEOUT_S):
                await self._changing.acquire()
        except TimeoutError:
            raise Outdated("nothing was done: another change is still under way") from None
        try:
            await self._require_same(seen)
            return await run_in_thread(partial(seen.preview.action.run, self.site))
        finally:
            self._changing.release()

    async def _require_same(self, seen: _Seen) -> None:
        """Raise Outdated if the preview would look different now."""
        try:
            now = await self._look(seen.preview.action)
        except ExpectedError as error:
            message = f"nothing was done, because something has changed: {error}"
            raise Outdated(message) from error
        if now != seen.preview:
            raise Outdated("nothing was done: something has changed since you looked")


async def answered(look: Callable[[], T]) -> T:
    """Look at files in a thread of its own: their file system may hang. Raises ExpectedError."""
    try:
        async with asyncio.timeout(LOOK_TIMEOUT_S):
            return await run_in_thread(look)
    except TimeoutError:
        message = "a disk or its folder does not answer; try again when it does"
        raise ControlError(message) from None
