"""Serves an ASGI application on a socket, using uvicorn's HTTP protocol.

uvicorn's own server wakes up ten times a second to check for a shutdown, even when idle. It also
waits forever for the rest of a request, or for a client that does not read. This listener closes
connections that are idle or stalled, and limits their number.
"""

import asyncio
import socket
from collections import Counter
from functools import partial

import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

CONNECTIONS_MAX = 64
PATIENCE_S = 10.0
HEADERS = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none';"
    " frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class Connection(H11Protocol):
    """Closes itself if the client makes no progress for `PATIENCE_S` while we wait for it."""

    def __init__(
        self, opened: dict["Connection", str], config: uvicorn.Config, state: ServerState
    ) -> None:
        """`opened` maps all open connections to their client addresses, oldest first."""
        super().__init__(config, state, {})
        self._application, self.app = self.app, self._answer
        self._opened = opened
        self._paused = False
        self._progress = 0  # counts requests received and writes resumed
        self._answering = 0  # requests that the application has not responded to yet

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if len(self._opened) >= CONNECTIONS_MAX:
            self._make_room()
        self._opened[self] = self.client[0] if self.client else ""
        self._schedule_check()

    def _make_room(self) -> None:
        """Close the oldest connection of the client that has the most."""
        ((most, _),) = Counter(self._opened.values()).most_common(1)
        oldest = next(one for one, host in self._opened.items() if host == most)
        del self._opened[oldest]
        oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._opened.pop(self, None)
        self._timer.cancel()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        self._paused = True
        super().pause_writing()

    def resume_writing(self) -> None:
        self._paused = False
        self._progress += 1
        super().resume_writing()

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the application."""
        self._progress += 1
        self._answering += 1
        try:
            await self._application(scope, receive, send)
        finally:
            self._answering -= 1

    def _schedule_check(self) -> None:
        self._timer = self.loop.call_later(PATIENCE_S, self._check, self._progress)

    def _check(self, progress_before: int) -> None:
        waits = self._paused or not self._answering
        if waits and progress_before == self._progress:
            self.transport.abort()
        else:
            self._schedule_check()


def listen(app: ASGIApp, listening: socket.socket) -> None:
    """Serve `app` forever.

    Windows' default event loop cannot reliably adopt a socket from another process.
    """
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(serve(app, listening))


async def serve(app: ASGIApp, listening: socket.socket) -> None:
    config = uvicorn.Config(
        app,
        ws="none",
        log_config=None,
        access_log=False,
        proxy_headers=False,  # or clients could claim to be local
        server_header=False,
        headers=list(HEADERS.items()),
    )
    config.load()
    state = ServerState()
    state.default_headers = config.encoded_headers
    connect = partial(Connection, {}, config, state)
    loop = asyncio.get_running_loop()
    server = await loop.create_server(connect, sock=listening, backlog=config.backlog)
    await server.serve_forever()
