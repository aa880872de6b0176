"""The control protocol between local commands and the running server: both client and server.

Each connection carries one request and one response, each a line of JSON. Binary data may follow
the response. `channel` provides the socket, and `handlers` implements the requests.
"""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from socket import MSG_PEEK, SO_SNDBUF, SOL_SOCKET, socket
from typing import Any, TypeVar

from ..log import log_event
from ..state.store import is_in_use
from ..storage.base import Buffer
from ..util.errors import ExpectedError
from .channel import Tokens, connect, listen

LINE_LENGTH_MAXIMUM = 1 << 20  # in bytes; a request may list thousands of disks
REQUEST_TIMEOUT_S = 5.0  # for the request to arrive
ANSWER_TIMEOUT_S = 5.0  # for the client to read the response
CONNECTIONS_MAXIMUM = 8
SEND_BUFFER_BYTES = 1 << 20  # so that bulk data wakes the event loop less often
FROZEN_S = 5.0  # a server that is silent for this long is considered hung

Json = dict[str, Any]
Handler = Callable[[Json], Awaitable[Json]]

T = TypeVar("T")

_log = logging.getLogger(__name__)


class ControlError(ExpectedError):
    """A request was rejected, or the connection failed. The message is for the operator."""


class NotRunning(ControlError):
    """No server is running on this state directory."""


def one_at_a_time(lock: asyncio.Lock, handler: Handler) -> Handler:
    """Wrap a handler so that it runs while holding `lock`."""

    async def handle(request: Json) -> Json:
        async with lock:
            return await handler(request)

    return handle


class LongAnswer(dict[str, Any]):
    """A response that is followed by a stream of `data`.

    `end` is called with a reason when the client disconnects or the server stops. `data` should
    then finish promptly.
    """

    def __init__(
        self, answer: Json, data: AsyncGenerator[Buffer, None], end: Callable[[str], None]
    ) -> None:
        super().__init__(answer)
        self.data = data
        self.end = end

    async def send_data(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Stream the data with backpressure, keeping only one part in memory."""

        async def watch() -> None:
            with suppress(OSError):
                await reader.read(1)  # the client sends nothing more, so this waits for EOF
            self.end("the client disconnected")

        watching = asyncio.create_task(watch())
        writer.transport.set_write_buffer_limits(0)
        writer.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_SNDBUF, SEND_BUFFER_BYTES)
        try:
            async for part in self.data:
                writer.write(part)
                await writer.drain()
        except OSError:  # the client disconnected
            pass
        finally:
            watching.cancel()
            self.end("the transfer was interrupted")
            await self.data.aclose()


class ControlServer:
    """Serves control requests. After `close`, running requests continue until `finished`."""

    def __init__(self, directory: Path, handlers: Mapping[str, Handler]) -> None:
        self._directory = directory
        self._handlers = handlers
        self._server: asyncio.Server | None = None
        self._waiting: dict[asyncio.StreamWriter, None] = {}  # for a request; oldest first
        self._running: set[asyncio.Task[Any]] = set()
        self._long: dict[asyncio.StreamWriter, LongAnswer] = {}

    async def start(self) -> None:
        """Start listening. The caller must hold the state directory's lock. Raises OSError."""
        self._server = await listen(self._directory, self._on_connection, LINE_LENGTH_MAXIMUM)

    def close(self) -> None:
        """Accept no more requests. Idempotent.

        The socket file is left in place, because deleting it would block on a frozen file system.
        """
        if self._server is None:
            return
        self._server.close()
        self._server = None
        while self._waiting:
            self._drop_oldest()
        for writer, answer in self._long.items():
            answer.end("the server is stopping")
            asyncio.get_running_loop().call_later(ANSWER_TIMEOUT_S, writer.transport.abort)

    def run(self, request: str) -> None:
        """Run a request that has no client, such as a reload triggered by a signal."""
        line = json.dumps({"request": request}).encode()
        task = asyncio.create_task(self._answer(line))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    @property
    def busy(self) -> bool:
        """Whether a request is running."""
        return bool(self._running)

    async def finished(self) -> None:
        """Wait until every request has finished and its response has been sent."""
        while self._running:
            await asyncio.wait(set(self._running))

    async def _on_connection(
        self, tokens: Tokens, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._waiting) + len(self._running) >= CONNECTIONS_MAXIMUM and self._waiting:
            self._drop_oldest()
        if self._server is None or len(self._running) >= CONNECTIONS_MAXIMUM:
            writer.transport.abort()
            return
        self._waiting[writer] = None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                if not await tokens.authenticate(reader, writer):
                    writer.transport.abort()
                    return
                line = await reader.readline()
        except (TimeoutError, ValueError, OSError, EOFError) as error:
            await send({"error": f"invalid request: {error or 'timeout'}"}, reader, writer)
            return
        finally:
            self._waiting.pop(writer, None)
        if self._server is None:  # closed meanwhile
            writer.transport.abort()
            return
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        try:
            answer = await self._answer(line)
            if isinstance(answer, LongAnswer):
                self._long[writer] = answer
            await send(answer, reader, writer)
        finally:
            self._running.discard(task)
            self._long.pop(writer, None)

    def _drop_oldest(self) -> None:
        """Abort the connection that has waited longest to send its request."""
        writer = next(iter(self._waiting))
        del self._waiting[writer]
        writer.transport.abort()

    async def _answer(self, line: bytes) -> Json:
        try:
            request = json.loads(line)
        except (ValueError, RecursionError) as error:
            return {"error": f"invalid request: {error}"}
        if not isinstance(request, dict):
            return {"error": "invalid request: not a JSON object"}
        handler = self._handlers.get(str(request.get("request")))
        if handler is None:
            known = ", ".join(self._handlers)
            return {"error": f"unknown request {request.get('request')!r}; known: {known}"}
        try:
            return await handler(request)
        except ControlError as error:
            return {"error": str(error)}
        except Exception as error:
            log_event(_log, logging.ERROR, "control_failed", request=request["request"], exc=error)
            return {"error": f"internal error: {type(error).__name__}; see the server's log"}


async def send(answer: Json, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send the response and close the connection, even if the client does not read it."""
    writer.write(json.dumps(answer).encode() + b"\n")
    if isinstance(answer, LongAnswer):
        await answer.send_data(reader, writer)
    writer.close()
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            await writer.wait_closed()
    except OSError:  # includes TimeoutError
        writer.transport.abort()


def ask(directory: Path, request: str, **arguments: object) -> Json:
    """Send a request to the server that uses the state directory `directory`. Blocking.

    Raises NotRunning, or ControlError if the server rejects the request or is hung. The request is
    never sent to a hung server, which would execute it whenever it resumed.
    """
    with asking(directory, request, **arguments) as (answer, _):
        return answer


@contextmanager
def asking(directory: Path, request: str, **arguments: object) -> Iterator[tuple[Json, "Incoming"]]:
    """Like `ask`, for a `LongAnswer`. The data that follows can be read inside the block."""
    with ExitStack() as stack:
        try:
            _require_responsive(directory)
            connection = stack.enter_context(connect(directory, FROZEN_S))
            _send_request(connection, {"request": request, **arguments})
            incoming = Incoming(connection, partial(_require_responsive, directory))
            line = incoming.line()
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError) as error:
            if is_in_use(directory):
                raise ControlError(
                    f"a server is using {directory}, but cannot be reached: it may be starting or"
                    " stopping; try again. If it runs in a container, run this command there"
                    " (docker exec)"
                ) from error
            raise NotRunning(
                f"no server is running with state_dir {directory}; to start one, run:"
                " pyiscsi-target serve CONFIG"
            ) from error
        except ConnectionError as error:
            raise ControlError(
                f"{directory}: the server closed the connection without a complete response"
            ) from error
        except OSError as error:
            raise ControlError(f"{directory}: {error.strerror or error}") from error
        yield answer_in(line), incoming


def answer_in(line: bytes) -> Json:
    """Parse a response. Raises ControlError if the request was rejected."""
    answer: Json = json.loads(line)
    if "error" in answer:
        raise ControlError(str(answer["error"]))
    return answer


def _require_responsive(directory: Path) -> None:
    """Raise ControlError if the server does not respond to a trivial request.

    Any response will do, including the error that the request is unknown.
    """
    try:
        with connect(directory, FROZEN_S) as connection:
            _send_request(connection, {"request": "awake?"})
            Incoming(connection).line()
    except TimeoutError as error:
        if not is_in_use(directory):  # another program has taken over its port
            raise ConnectionRefusedError from error
        raise ControlError(
            f"the server that uses {directory} has not responded for {FROZEN_S:g} s: it is"
            " suspended, or blocked on local storage. If it is suspended, send it SIGCONT."
            " Otherwise, terminate it with SIGKILL and start it again"
        ) from error
    except (ConnectionResetError, BrokenPipeError):
        pass  # it is busy, but running


def _send_request(connection: socket, request: Json) -> None:
    connection.sendall(json.dumps(request).encode() + b"\n")


class Incoming:
    """Reads from the server. All methods block and may raise OSError.

    `on_silence` is called after each socket timeout. Without it, a timeout raises TimeoutError.
    """

    def __init__(self, connection: socket, on_silence: Callable[[], None] | None = None) -> None:
        self._connection = connection
        self._on_silence = on_silence

    def line(self) -> bytes:
        """Read one line without consuming the data that follows it."""
        line = b""
        while not line.endswith(b"\n"):
            found = self._wait_for(partial(self._connection.recv, 1 << 20, MSG_PEEK))
            line += self._connection.recv(found.find(b"\n") + 1 or len(found))
        return line

    def send(self, data: Buffer) -> None:
        """Send data to a server that expects some after its answer."""
        rest = memoryview(data)
        while rest:
            rest = rest[self._wait_for(partial(self._connection.send, rest)) :]

    def fill(self, into: memoryview) -> None:
        while into:
            into = into[self._wait_for(partial(self._connection.recv_into, into)) :]

    def _wait_for(self, receive: Callable[[], T]) -> T:
        while True:
            try:
                received = receive()
            except TimeoutError:
                if self._on_silence is None:
                    raise
                self._on_silence()
                continue
            if not received:
                raise ConnectionResetError
            return received
