"""The server's side of one control connection: the client, and sending it a response."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from socket import MSG_PEEK, SO_SNDBUF, SOL_SOCKET
from typing import Any

from ...storage.base import Buffer
from .messages import Json, encode

RESPONSE_TIMEOUT_S = 5.0  # for the client to read the response
SEND_BUFFER_BYTES = 1 << 20  # so that bulk data wakes the event loop less often


class StreamingResponse(dict[str, Any]):
    """A response that is followed by a stream of `data`.

    `end` is called with a reason when the client disconnects or the server stops. `data` should
    then finish promptly.
    """

    def __init__(
        self, response: Json, data: AsyncGenerator[Buffer], end: Callable[[str], None]
    ) -> None:
        super().__init__(response)
        self.data = data
        self.end = end
        self.on_finished: Callable[[], object] = lambda: None

    async def send_data(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Stream the data with backpressure, keeping only one part in memory."""

        async def watch() -> None:
            await _end_of_input(reader)
            self.end("the client disconnected")

        watching = asyncio.create_task(watch())
        try:
            writer.transport.set_write_buffer_limits(0)
            writer.get_extra_info("socket").setsockopt(SOL_SOCKET, SO_SNDBUF, SEND_BUFFER_BYTES)
            async for part in self.data:
                writer.write(part)
                await writer.drain()
        except OSError:  # the client disconnected
            pass
        finally:
            watching.cancel()
            self.end("the transfer was interrupted")
            await self.data.aclose()


class Subscription(StreamingResponse):
    """A stream that only watches the server, and lasts until its client leaves.

    It does not count as a running request, so it does not count against the connection limit, and
    the server does not wait for it when it stops.
    """


class Client:
    """A connection whose request has arrived. The client cancels it by closing its end."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def has_cancelled(self) -> bool:
        """Return whether the client has closed its end, even if asyncio has not noticed yet."""
        if self._reader.at_eof() or self._writer.is_closing():
            return True
        try:
            with self._writer.get_extra_info("socket").dup() as connection:
                connection.setblocking(False)
                return not connection.recv(1, MSG_PEEK)
        except OSError as error:
            return isinstance(error, ConnectionError)

    async def wait_until_cancelled(self) -> None:
        await _end_of_input(self._reader)

    def notify(self, notice: Json) -> None:
        self._writer.write(encode(notice))

    async def respond(self, response: Json) -> None:
        """Send the response, and transfer the data that follows it."""
        self._writer.write(encode(response))
        if isinstance(response, StreamingResponse):
            await response.send_data(self._reader, self._writer)
            response.on_finished()

    async def close(self) -> None:
        """Close the connection, even if the client does not read the response."""
        self._writer.close()
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._writer.wait_closed()
        except OSError:  # includes TimeoutError
            self.abort()

    def abort(self) -> None:
        self._writer.transport.abort()

    def abort_soon(self) -> None:
        """Abort the connection once the client has had time to read what was sent."""
        asyncio.get_running_loop().call_later(RESPONSE_TIMEOUT_S, self.abort)


async def _end_of_input(reader: asyncio.StreamReader) -> None:
    with suppress(OSError):
        while await reader.read(1 << 16):  # a correct client sends nothing here
            pass
