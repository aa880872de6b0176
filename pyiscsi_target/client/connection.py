"""A connection: the asyncio protocol that drives the initiator engine.

Each request has a future, keyed by its task tag. When the connection closes, all pending futures
fail with ConnectionLost.

The engine has a strict mode, which the tests use to check this project's target. The client is
lenient, because it must work with any target. It ignores violations that are harmless at error
recovery level 0: an ExpDataSN that does not count R2Ts (tgtd), and responses to aborted commands.
"""

import asyncio
import os
import secrets
import socket
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, cast

from ..iscsi.constants import AsyncEvent
from ..iscsi.initiator.connection import InitiatorConnection
from ..iscsi.initiator.events import (
    AsyncMessageReceived,
    CommandFinished,
    InitiatorEvent,
    LoginFailed,
    LoginFinished,
    LogoutFinished,
    PingReturned,
    RequestRejected,
    TargetFailed,
    TaskManagementFinished,
    TextFinished,
)
from ..iscsi.initiator.login import InitiatorSettings
from ..util.sizes import format_number
from ..util.sockets import reset_on_close
from ..util.threads import result_of
from .address import Portal
from .errors import ConnectionLost, LoginRefused, ProtocolViolated, TimedOut
from .errors import RequestRejected as Rejected

ResponseFuture = asyncio.Future[Any]  # resolves to the engine event that completes a request
OnMessage = Callable[[AsyncMessageReceived], None]
ResponseEvent = (
    CommandFinished | PingReturned | TextFinished | TaskManagementFinished | LogoutFinished
)

_ANNOUNCED = {
    AsyncEvent.CONNECTION_DROPPED: "the target dropped the connection after announcing it",
    AsyncEvent.SESSION_DROPPED: "the target dropped the session after announcing it",
}

on_connected: ContextVar[Callable[[str, int], None] | None] = ContextVar(
    "on_connected", default=None
)
"""A callback that gets the local address and port of each new connection, before its login."""


class Connection(asyncio.BufferedProtocol):
    """A TCP connection and its login. Use `open_connection` to create one."""

    def __init__(
        self, portal: Portal, settings: InitiatorSettings, queue_depth: int, on_message: OnMessage
    ) -> None:
        self.portal = portal
        self.engine = InitiatorConnection(settings, secrets.token_bytes)
        self.gone = asyncio.Event()
        self.received_bytes = 0
        self.login: asyncio.Future[LoginFinished] = asyncio.get_running_loop().create_future()
        self._slots = asyncio.Semaphore(queue_depth)
        self._on_message = on_message
        self._transport: asyncio.Transport | None = None
        self._responses: dict[int, ResponseFuture] = {}
        self._may_write = False
        self._close_reason = "the target closed the connection"
        self._error: ConnectionLost | None = None  # why the connection is closed or closing

    # Requests

    @property
    def closed(self) -> bool:
        """Whether the connection is closed or closing."""
        return self._error is not None

    @property
    def tcp_socket(self) -> socket.socket:
        """The socket, for its addresses and options only."""
        assert self._transport is not None
        return cast(socket.socket, self._transport.get_extra_info("socket"))

    def send(self, queue: Callable[[InitiatorConnection], int]) -> tuple[int, ResponseFuture]:
        """Send the request that `queue` creates. Return its task tag and its response future.

        Raises ConnectionLost.
        """
        if self._error is not None:
            raise self._loss()
        tag = queue(self.engine)
        answer: ResponseFuture = asyncio.get_running_loop().create_future()
        self._responses[tag] = answer
        self._flush()
        return tag, answer

    async def send_when_ready(self, queue: Callable[[InitiatorConnection], int]) -> ResponseFuture:
        """Like `send`, but first wait for a free slot if the queue depth has been reached."""
        await self._slots.acquire()
        try:
            _, answer = self.send(queue)
        except BaseException:
            self._slots.release()
            raise
        answer.add_done_callback(lambda _: self._slots.release())
        return answer

    async def wait(self, answer: ResponseFuture, what: str, timeout_s: float) -> Any:
        """Wait for the event that completes a request. Cancelling does not abort the request.

        Raises ConnectionLost, RequestRejected, TimedOut.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await result_of(answer)
        except TimeoutError:
            raise self.timed_out(what, timeout_s) from None

    def timed_out(self, what: str, timeout_s: float) -> TimedOut:
        """Return the error for a request that has timed out."""
        return TimedOut(f"{self.portal}: no response to {what} within {format_number(timeout_s)} s")

    def abandon(self, tag: int, error: Exception) -> None:
        """Forget a command that will get no response, and fail its future with `error`."""
        self.engine.forget(tag)
        self._fail(self._responses.pop(tag, None), error)

    # Closing

    def end(self, reason: str) -> None:
        """Close without a logout. The kernel still sends the data in its buffers."""
        self._end(ConnectionLost(self.portal, reason))

    def cut(self, reason: str) -> None:
        """Close as in a power failure: send RST and discard unsent data."""
        if self._transport is not None and not self._transport.is_closing():
            reset_on_close(self.tcp_socket)
        self.end(reason)

    def _end(self, error: ConnectionLost) -> None:
        if self._error is None:
            self._error = error
        if self._transport is not None:
            self._transport.abort()

    def _loss(self) -> ConnectionLost:
        """Return a copy of the connection's error, so that each future has its own traceback."""
        assert self._error is not None
        return type(self._error)(self.portal, self._error.reason)

    @staticmethod
    def _fail(answer: ResponseFuture | None, error: Exception) -> None:
        if answer is not None and not answer.done():
            answer.set_exception(error)
            answer.exception()  # prevents asyncio's warning about an unretrieved exception

    # asyncio.BufferedProtocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._may_write = True
        if (report := on_connected.get()) is not None:
            report(*transport.get_extra_info("sockname")[:2])
        self.engine.begin()
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        reason = self._close_reason if exc is None else reason_of(exc)
        self._end(ConnectionLost(self.portal, reason))
        for answer in (cast(ResponseFuture, self.login), *self._responses.values()):
            self._fail(answer, self._loss())
        self._responses.clear()
        self.gone.set()

    def pause_writing(self) -> None:
        """Stop sending until the target reads. Requests wait in the engine, which avoids copies."""
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        self._flush()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self.engine.writable()

    def buffer_updated(self, nbytes: int) -> None:
        self.received_bytes += nbytes
        for event in self.engine.receive(nbytes):
            _HANDLERS[type(event)](self, event)
        self._flush()

    def _flush(self) -> None:
        if not self._may_write or self._error is not None or self._transport is None:
            return
        if self._transport.is_closing():  # `connection_lost` will set the reason
            return
        if outgoing := self.engine.take_outgoing():
            self._transport.writelines(outgoing)

    # Engine events

    def _on_login_finished(self, event: LoginFinished) -> None:
        if not self.login.done():
            self.login.set_result(event)

    def _on_login_failed(self, event: LoginFailed) -> None:
        refusal = LoginRefused(self.portal, event.status, event.target_address)
        self._fail(cast(ResponseFuture, self.login), refusal)
        self.end("login refused")

    def _on_response(self, event: ResponseEvent) -> None:
        answer = self._responses.pop(event.itt, None)
        if answer is not None and not answer.done():
            answer.set_result(event)

    def _on_logout(self, event: LogoutFinished) -> None:
        self._on_response(event)
        if not event.response:
            self.end("logged out")

    def _on_reject(self, event: RequestRejected) -> None:
        self._fail(self._responses.pop(event.itt, None), Rejected(self.portal, event.reason))

    def _on_async_message(self, event: AsyncMessageReceived) -> None:
        for announced, reason in _ANNOUNCED.items():
            if event.event == announced:
                self._close_reason = reason
        self._on_message(event)

    def _on_failed(self, event: TargetFailed) -> None:
        self._end(ProtocolViolated(self.portal, f"protocol error: {event.error}"))


_HANDLERS: Mapping[type[InitiatorEvent], Callable[[Connection, Any], None]] = {
    LoginFinished: Connection._on_login_finished,
    LoginFailed: Connection._on_login_failed,
    CommandFinished: Connection._on_response,
    PingReturned: Connection._on_response,
    TextFinished: Connection._on_response,
    TaskManagementFinished: Connection._on_response,
    LogoutFinished: Connection._on_logout,
    RequestRejected: Connection._on_reject,
    AsyncMessageReceived: Connection._on_async_message,
    TargetFailed: Connection._on_failed,
}


def reason_of(error: Exception) -> str:
    """Describe a connection error without the address, which asyncio includes in its messages."""
    if isinstance(error, OSError) and error.errno and not isinstance(error, socket.gaierror):
        return os.strerror(error.errno)
    return getattr(error, "strerror", "") or str(error) or type(error).__name__


async def open_connection(
    portal: Portal, settings: InitiatorSettings, queue_depth: int, on_message: OnMessage
) -> Connection:
    """Connect and log in, without a timeout.

    Raises ConnectionLost, and LoginRefused, which includes redirects.
    """
    connection = Connection(portal, settings, queue_depth, on_message)
    try:
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: connection, portal.host, portal.port)
        await connection.login
    except OSError as error:
        raise ConnectionLost(portal, f"no connection: {reason_of(error)}") from None
    except BaseException:
        connection.end("login cancelled")
        raise
    return connection
