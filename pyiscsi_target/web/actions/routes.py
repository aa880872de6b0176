"""The requests of the page's actions. `access` has checked that the administrator sends them."""

import asyncio
from functools import partial
from http import HTTPStatus
from typing import Any

from fastapi import APIRouter, Request
from fastapi.responses import JSONResponse, Response
from typing_extensions import TypedDict

from ...admin.actions.all import AnyAction
from ...admin.control import Json
from ...util.errors import ExpectedError
from ..access import ACTIONS, is_local
from .choices import Choices, choices_of
from .previews import Outdated, Previews, answered


class PreviewReport(TypedDict):
    """What an action would do."""

    id: str | None
    changes: list[Json]
    warnings: list[str]
    harmful: list[str]
    command: str


class PasswordReport(TypedDict):
    """A new password.

    `secret` is only in the first answer, and null for other hosts, because HTTP is not encrypted.
    """

    user: str
    secret: str | None
    file: str


class DoneReport(TypedDict):
    """What an action has done."""

    text: str
    errors: list[str]
    command: str
    password: PasswordReport | None


def action_routes(previews: Previews) -> APIRouter:
    """The routes."""
    router = APIRouter()

    @router.get(ACTIONS)
    async def choices(disk: str | None = None) -> Choices:
        """What the actions can be about: targets, free images, and the snapshots of a disk."""
        return await answered(partial(choices_of, previews.site, disk))

    @router.post(ACTIONS)
    async def look(action: AnyAction) -> PreviewReport:
        """Show what an action would do, and who notices it. Nothing changes yet.

        `id` is for the next request. It is null if the action would harm hosts. `harmful` says how;
        then ask again with `"force": true`.
        """
        number, preview = await previews.look(action)
        return {
            "id": number,
            "changes": [*preview.outcome.changes],
            "warnings": [*preview.warnings],
            "harmful": [*preview.outcome.harmful],
            "command": preview.action.command_line(previews.site.file),
        }

    @router.post(ACTIONS + "/{number}")
    async def do(number: str, request: Request) -> DoneReport:
        """Do what the preview with this `id` has shown.

        The status is 409 if it would not look the same now. Then nothing was done.
        """
        preview, done, is_first = await previews.do(number)
        password: PasswordReport | None = None
        if done.password is not None:
            user, file = done.password.user, done.password.file
            shows = is_first and is_local(request.scope)
            secret = await asyncio.to_thread(file.read_text, "utf-8") if shows else None
            password = {"user": user, "secret": secret, "file": str(file)}
        return {
            "text": "\n".join(done.lines),
            "errors": [*done.errors],
            "command": preview.action.command_line(previews.site.file),
            "password": password,
        }

    return router


async def refused_action(request: Request, error: Any) -> Response:
    """Answer with what a command would print."""
    assert isinstance(error, ExpectedError)
    status = HTTPStatus.CONFLICT if isinstance(error, Outdated) else HTTPStatus.BAD_REQUEST
    return JSONResponse({"detail": "\n".join(error.lines)}, status)
