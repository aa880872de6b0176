"""Access control for HTTP requests.

- The static files of the web UI contain no data, so they are public.
- Reading requires a token, except from the server itself.
- Every change requires a token. Changes to disks and the configuration require the admin token.

Any website can make a local browser send requests, so cross-site requests are denied. Reading
without a token also requires a loopback name in `Host`, which defeats DNS rebinding.

Request bodies are buffered in memory, so their size is limited.
"""

import re
from collections.abc import Container
from http import HTTPStatus
from ipaddress import ip_address
from secrets import compare_digest

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

ACTIONS = "/api/actions"  # the prefix of all paths that change disks or the configuration
BODY_MAX = 1 << 20  # bytes; enough to name 10,000 disks in a snapshot request
_JSON = "application/json"
_TOO_LONG = f"the request is longer than {BODY_MAX} bytes"
_READING = ("GET", "HEAD")
# Values of Sec-Fetch-Site. "none" means that the user typed the URL.
_SAME_SITE = ("same-origin", "none")
_HOST = re.compile(r"\[?([^\]]*?)\]?(:[0-9]+)?")  # a Host header: `[::1]:9860`, `localhost`
_PROXY_HEADERS = ("forwarded", "via", "x-forwarded-for")


class Access:
    """Middleware that passes allowed requests on, and denies others without reading their body."""

    def __init__(
        self, app: ASGIApp, token: str, page: Container[str], admin_token: str | None = None
    ) -> None:
        """`page` has the public paths. Without an `admin_token`, all actions are denied."""
        self._app = app
        self._page = page
        self._authorization = _bearer(token)
        self._admin = None if admin_token is None else _bearer(admin_token)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and (refusal := self._refusal(scope) or _too_long(scope)):
            status, why = refusal
            headers = {"WWW-Authenticate": "Bearer"} if status == HTTPStatus.UNAUTHORIZED else {}
            await JSONResponse({"detail": why}, status, headers)(scope, receive, send)
        else:
            await self._app(scope, _limited(receive), send)

    def _refusal(self, scope: Scope) -> tuple[HTTPStatus, str] | None:
        reads = scope["method"] in _READING
        if reads and scope["path"] in self._page:
            return None
        headers = Headers(scope=scope)
        if _is_cross_site(headers):
            return HTTPStatus.FORBIDDEN, "cross-site requests are not allowed"
        given = headers.get("authorization", "").encode()
        is_admin = self._admin is not None and compare_digest(given, self._admin)
        if scope["path"].startswith(ACTIONS):
            return _refused_action(headers, reads=reads, is_admin=is_admin)
        if is_admin or compare_digest(given, self._authorization):
            return None
        if reads and is_local(scope):
            return None
        why = "the token is missing or invalid; `pyiscsi-target web` prints a URL that includes it"
        return HTTPStatus.UNAUTHORIZED, why


def _too_long(scope: Scope) -> tuple[HTTPStatus, str] | None:
    length = Headers(scope=scope).get("content-length", "0")  # uvicorn has validated it
    return (HTTPStatus.REQUEST_ENTITY_TOO_LARGE, _TOO_LONG) if int(length) > BODY_MAX else None


def _limited(receive: Receive) -> Receive:
    """Limit a body that has no Content-Length. The returned callable raises HTTPException."""
    length = 0

    async def receive_some() -> Message:
        nonlocal length
        message = await receive()
        length += len(message.get("body", b""))
        if length > BODY_MAX:
            raise HTTPException(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, _TOO_LONG)
        return message

    return receive_some


def _bearer(token: str) -> bytes:
    return f"Bearer {token}".encode()


def _refused_action(
    headers: Headers, *, reads: bool, is_admin: bool
) -> tuple[HTTPStatus, str] | None:
    if not is_admin:
        why = (
            "this request requires the admin token; `pyiscsi-target web --admin` prints a URL that"
            " includes it"
        )
        return HTTPStatus.UNAUTHORIZED, why
    # A cross-site form can send other content types, but not JSON.
    if not reads and headers.get("content-type", "").partition(";")[0].strip() != _JSON:
        return HTTPStatus.UNSUPPORTED_MEDIA_TYPE, f"the request needs Content-Type: {_JSON}"
    return None


def _is_cross_site(headers: Headers) -> bool:
    site, origin = headers.get("sec-fetch-site", "none"), headers.get("origin")
    own = {f"{scheme}://{headers.get('host')}" for scheme in ("http", "https")}
    return site not in _SAME_SITE or (origin is not None and origin not in own)


def is_local(scope: Scope) -> bool:
    """Whether the request comes from the server itself, by a loopback name and without a proxy."""
    headers = Headers(scope=scope)
    host = _HOST.fullmatch(headers.get("host", ""))
    return (
        scope["client"] is not None
        and _is_loopback(scope["client"][0])
        and _is_loopback(host[1] if host else "")
        and not any(name in headers for name in _PROXY_HEADERS)
    )


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False
