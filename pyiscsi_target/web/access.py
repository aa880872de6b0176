"""Access control for HTTP requests.

- The static files of the web UI contain no data, so they are public, and so is signing in.
- Reading requires a sign-in or a token, except for the server's user or root, on the server itself.
- Every change requires a sign-in or a token. Changes to disks and the configuration require a
  sign-in or the admin token.

A sign-in is a bearer token too, which the browser keeps in its local storage. A cookie would be
sent to every other service on the same host, whatever its port.

Any website can make a local browser send requests, so cross-site requests are denied. Reading
without a token also requires a loopback name in `Host`, which defeats DNS rebinding.

Request bodies are buffered in memory, so their size is limited.
"""

import asyncio
import logging
from collections.abc import Container
from contextlib import suppress
from enum import IntEnum
from http import HTTPStatus
from secrets import compare_digest
from typing import Literal

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ..admin.control.origin import Origin, current_origin
from ..admin.hosting.web_secrets.password import SIGN_IN_PREFIX, PasswordStore
from ..log import log_event
from .client import client_address, is_cross_site, is_local_user, may_be_unmarked_proxy

ACTIONS = "/api/actions"  # the prefix of all paths that change disks or the configuration
ACCOUNT = "/api/account"  # the prefix of the paths that change the password or end sign-ins
SIGN_IN = "/api/sign-in"
BODY_MAX = 1 << 20  # bytes; enough to name 10,000 disks in a snapshot request
ANONYMOUS_BODY_MAX = 8192
BODY_TIMEOUT_S = 30.0  # for each part of a body
_JSON = "application/json"
_READING = ("GET", "HEAD")

_Denial = tuple[HTTPStatus, str]

_log = logging.getLogger(__name__)


class Role(IntEnum):
    """What a request's credentials permit. Each role includes the previous ones."""

    ANONYMOUS = 0
    READER = 1  # the read token, which can also inject faults
    ADMIN = 2  # the admin token
    SIGNED_IN = 3


class Access:
    """Middleware that passes allowed requests on, and denies others without reading their body."""

    def __init__(
        self,
        app: ASGIApp,
        token: str,
        page: Container[str],
        admin_token: str | None = None,
        passwords: PasswordStore | None = None,
    ) -> None:
        """`page` has the public paths. Without `passwords`, signing in is disabled."""
        self._app = app
        self._page = page
        self._tokens = {Role.ADMIN: admin_token, Role.READER: token}
        self._passwords = passwords
        self._has_warned_of_proxy = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        is_public = scope["method"] in _READING and scope["path"] in self._page
        token = bearer_token(scope)
        role = Role.ANONYMOUS if is_public else await self._role(token)
        limit = ANONYMOUS_BODY_MAX if role is Role.ANONYMOUS and not is_public else BODY_MAX
        if denial := (None if is_public else _denial(scope, role)) or _too_long(scope, limit):
            status, why = denial
            # RFC 6750 3.1: This tells an invalid token from a valid one that permits too little.
            is_invalid = bool(token) and role is Role.ANONYMOUS
            challenge = 'Bearer error="invalid_token"' if is_invalid else "Bearer"
            headers = {"WWW-Authenticate": challenge} if status == HTTPStatus.UNAUTHORIZED else {}
            await JSONResponse({"detail": why}, status, headers)(scope, receive, send)
            return
        if role is not Role.ANONYMOUS:
            self._warn_of_proxy(scope)
            kind: Literal["sign-in", "token"] = "sign-in" if role is Role.SIGNED_IN else "token"
            current_origin.set(Origin(kind, client_address(scope)))
        if role is Role.SIGNED_IN:
            send = self._while_signed_in(token, send)
        with suppress(_SignedOut):  # even if a task group has wrapped the exception
            await self._app({**scope, "auth": role}, _limited(receive, limit), send)

    def _warn_of_proxy(self, scope: Scope) -> None:
        if not self._has_warned_of_proxy and may_be_unmarked_proxy(scope):
            self._has_warned_of_proxy = True
            hint = (
                "if this request came through a reverse proxy, make it send X-Forwarded-For;"
                " otherwise its clients can read the status without a token"
            )
            host = Headers(scope=scope).get("host")
            log_event(_log, logging.WARNING, "proxy_header_missing", host=host, hint=hint)

    async def _role(self, token: str) -> Role:
        for role, expected in self._tokens.items():
            if expected is not None and compare_digest(token.encode(), expected.encode()):
                return role
        return Role.SIGNED_IN if await self._is_signed_in(token) else Role.ANONYMOUS

    async def _is_signed_in(self, token: str) -> bool:
        if self._passwords is None or not token.startswith(SIGN_IN_PREFIX):
            return False
        try:
            return await asyncio.to_thread(self._passwords.is_signed_in, token)
        except OSError:  # the user sees the error when they sign in again
            return False

    def _while_signed_in(self, token: str, send: Send) -> Send:
        """Return a `send` that ends a streamed response when its sign-in ends."""

        async def send_checked(message: Message) -> None:
            if message.get("more_body") and not await self._is_signed_in(token):
                await send({"type": "http.response.body"})
                raise _SignedOut
            await send(message)

        return send_checked


class _SignedOut(BaseException):
    """Unwinds the request handler after its response was ended because the sign-in had ended.

    It is not an `Exception`, so that no exception handler sends a second response.
    """


def bearer_token(scope: Scope) -> str:
    """Return the token in the request's Authorization header, or an empty string."""
    scheme, _, token = Headers(scope=scope).get("authorization", "").partition(" ")
    return token if scheme == "Bearer" else ""


def _denial(scope: Scope, role: Role) -> _Denial | None:
    if is_cross_site(scope):
        why = "cross-site requests are not allowed (a reverse proxy must preserve the Host header)"
        return HTTPStatus.FORBIDDEN, why
    reads, path = scope["method"] in _READING, scope["path"]
    is_for_admin = path.startswith((ACTIONS, ACCOUNT))
    if is_for_admin and role < Role.ADMIN:
        why = (
            "this request requires a sign-in or the admin token; `pyiscsi-target web --admin`"
            " prints a URL that includes it"
        )
        return HTTPStatus.UNAUTHORIZED, why
    if is_for_admin or path == SIGN_IN:
        # A cross-site form can send other content types, but not JSON.
        media_type = Headers(scope=scope).get("content-type", "").partition(";")[0].strip()
        if scope["method"] not in (*_READING, "DELETE") and media_type != _JSON:
            return HTTPStatus.UNSUPPORTED_MEDIA_TYPE, f"the request needs Content-Type: {_JSON}"
    elif role is Role.ANONYMOUS and not (reads and is_local_user(scope)):
        why = "the token is missing or invalid; `pyiscsi-target web` prints a URL that includes it"
        return HTTPStatus.UNAUTHORIZED, why
    return None


def _too_long(scope: Scope, limit: int) -> _Denial | None:
    length = Headers(scope=scope).get("content-length", "0")  # uvicorn has validated it
    return _length_denial(limit) if int(length) > limit else None


def _length_denial(limit: int) -> _Denial:
    return HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"the request is longer than {limit} bytes"


def _limited(receive: Receive, limit: int) -> Receive:
    """Return a `receive` that raises HTTPException if the body is too long or stalls."""
    length, is_complete = 0, False

    async def receive_some() -> Message:
        nonlocal length, is_complete
        try:
            async with asyncio.timeout(None if is_complete else BODY_TIMEOUT_S):
                message = await receive()
        except TimeoutError:
            raise HTTPException(HTTPStatus.REQUEST_TIMEOUT) from None
        length += len(message.get("body", b""))
        is_complete = not message.get("more_body")
        if length > limit:
            raise HTTPException(*_length_denial(limit))
        return message

    return receive_some
