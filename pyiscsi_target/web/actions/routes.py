"""The routes for actions. `access` lets only administrators reach them."""

import asyncio
import re
from functools import partial
from http import HTTPStatus
from typing import Any

from fastapi import APIRouter, Request
from fastapi.responses import JSONResponse, Response
from typing_extensions import TypedDict

from ...admin.actions.all import AnyAction
from ...admin.control import OR_FORCE, Json
from ...config.values import read_secret
from ...util.errors import ExpectedError
from ..access import ACTIONS
from ..client import is_secure
from .choices import Choices, choices_of
from .previews import Outdated, Previews, read_in_thread

_OPTION = re.compile(r"(?<!\S)--(?=(name|size|format|target|lun)\b)")  # labelled alike in forms


class PreviewReport(TypedDict):
    """What an action will do."""

    id: str | None
    changes: list[Json]
    warnings: list[str]
    harmful: list[str]
    command: str


class PasswordReport(TypedDict):
    """A new CHAP secret.

    `secret` is included only in the first response, and only over HTTPS or loopback.
    """

    user: str
    secret: str | None
    file: str


class DoneReport(TypedDict):
    """The result of an action."""

    text: str
    errors: list[str]
    command: str
    password: PasswordReport | None


def action_routes(previews: Previews) -> APIRouter:
    """Return the routes that preview and apply actions."""
    router = APIRouter()

    @router.get(ACTIONS)
    async def choices(disk: str | None = None) -> Choices:
        """List the targets and unattached images, or the snapshots of a disk."""
        return await read_in_thread(partial(choices_of, previews.context, disk))

    @router.post(ACTIONS, name="look", summary="Preview an action")
    async def preview_action(action: AnyAction) -> PreviewReport:
        """Show what an action will do and which sessions it affects, without changing anything.

        Use `id` to apply the action. It is null if the action would disrupt initiators, and
        `harmful` explains why. To proceed anyway, repeat the request with `"force": true`.
        """
        number, preview = await previews.create(action)
        return {
            "id": number,
            "changes": [*preview.outcome.changes],
            "warnings": [*preview.warnings],
            "harmful": [text.removesuffix(OR_FORCE) for text in preview.outcome.harmful],
            "command": preview.action.command_line(previews.context.file),
        }

    @router.post(ACTIONS + "/{number}", name="do", summary="Apply a previewed action")
    async def apply_action(number: str, request: Request) -> DoneReport:
        """Apply the action whose preview has this `id`.

        If the preview is out of date, nothing is changed and the status is 409.
        """
        preview, done, is_first = await previews.apply(number)
        password: PasswordReport | None = None
        if done.password is not None:
            user, file = done.password.user, done.password.file
            shows = is_first and is_secure(request.scope)
            secret = (await asyncio.to_thread(read_secret, file)).decode() if shows else None
            password = {"user": user, "secret": secret, "file": str(file)}
        return {
            "text": "\n".join(done.lines),
            "errors": [*done.errors],
            "command": preview.action.command_line(previews.context.file),
            "password": password,
        }

    return router


async def refused_action(request: Request, error: Any) -> Response:
    """Respond with the error message that the equivalent command would print.

    `form_detail` is the same message for a form, which has fields instead of options.
    """
    assert isinstance(error, ExpectedError)
    status = HTTPStatus.CONFLICT if isinstance(error, Outdated) else HTTPStatus.BAD_REQUEST
    detail = "\n".join(error.lines)
    return JSONResponse({"detail": detail, "form_detail": _for_form(detail)}, status)


def _for_form(message: str) -> str:
    """Name fields instead of options, unless the message contains a command to paste."""
    if "pyiscsi-target " in message:
        return message
    return _OPTION.sub("", message.removesuffix(OR_FORCE))
