"""Accepts control connections, and passes their requests to the dispatcher."""

import asyncio
import socket
from pathlib import Path
from typing import Any

from .channel import Tokens, listen, stop_listening
from .dispatcher import Dispatcher
from .messages import Json, encode
from .streams import Client, StreamingResponse, Subscription

LINE_LENGTH_MAXIMUM = 1 << 20  # in bytes; a request may list thousands of disks
REQUEST_TIMEOUT_S = 5.0  # for the request to arrive
CONNECTIONS_MAXIMUM = 8  # not counting requests that need locks, which the dispatcher limits
LAST_DATA_S = 0.1  # for subscribers to receive their remaining data when the server stops


class ControlServer:
    """Serves control requests. After `close`, running requests continue until `finished`."""

    def __init__(self, directory: Path, dispatcher: Dispatcher) -> None:
        self._directory = directory
        self._dispatcher = dispatcher
        self._socket: socket.socket | None = None
        # The clients whose request has not arrived yet, oldest first.
        self._silent: dict[Client, None] = {}
        self._running: set[asyncio.Task[Any]] = set()
        self._streams: dict[Client, StreamingResponse] = {}
        self._subscriptions: dict[asyncio.Task[Any], tuple[Client, Subscription]] = {}

    async def start(self) -> None:
        """Start listening. The caller must hold the state directory's lock. Raises OSError."""
        self._socket = await listen(self._directory, self._on_connection, LINE_LENGTH_MAXIMUM)

    def close(self) -> None:
        """Accept no more requests, and reject those that are waiting for locks. Idempotent.

        The socket file is left in place, because deleting it would block on a frozen file system.
        """
        self._dispatcher.stop()
        if self._socket is None:
            return
        stop_listening(self._socket)
        self._socket = None
        while self._silent:
            self._drop_oldest()
        for client, response in self._streams.items():
            _end_stream(client, response)

    def run(self, request: str) -> None:
        """Run a request that has no client, such as a reload triggered by a signal."""

        async def run() -> None:
            async with self._dispatcher.dispatch(encode({"request": request})):
                pass

        task = asyncio.create_task(run())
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

    async def end_subscriptions(self) -> None:
        """End the subscriptions, which continue after `close` so that they show the shutdown."""
        if not self._subscriptions:
            return
        for _, subscription in self._subscriptions.values():
            subscription.end("the server is stopping")
        _, stalled = await asyncio.wait(set(self._subscriptions), timeout=LAST_DATA_S)
        for task in stalled & self._subscriptions.keys():
            client, _ = self._subscriptions[task]
            client.abort()
        if stalled:
            await asyncio.wait(stalled)

    async def _on_connection(
        self, tokens: Tokens, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        client, running = Client(reader, writer), len(self._running) - self._dispatcher.locking
        if len(self._silent) + running >= CONNECTIONS_MAXIMUM and self._silent:
            self._drop_oldest()
        if self._socket is None or running >= CONNECTIONS_MAXIMUM:
            client.abort()
            return
        self._silent[client] = None
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                if not await tokens.authenticate(reader, writer):
                    client.abort()
                    return
                line = await reader.readline()
        except (TimeoutError, ValueError, OSError, EOFError) as error:
            await client.respond({"error": f"invalid request: {str(error) or 'timeout'}"})
            await client.close()
            return
        finally:
            self._silent.pop(client, None)
        if self._socket is None:  # `close` was called while the request was being read
            client.abort()
            return
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        try:
            async with self._dispatcher.dispatch(line, client) as response:
                await self._respond(client, response)
        finally:
            await client.close()

    async def _respond(self, client: Client, response: Json) -> None:
        if isinstance(response, Subscription):
            task = asyncio.current_task()
            assert task is not None
            self._running.discard(task)
            self._subscriptions[task] = client, response
            task.add_done_callback(self._subscriptions.pop)
        elif isinstance(response, StreamingResponse):
            self._streams[client] = response
            if self._socket is None:  # `close` was called while the handler ran
                _end_stream(client, response)
        try:
            await client.respond(response)
        finally:
            self._streams.pop(client, None)

    def _drop_oldest(self) -> None:
        """Abort the connection that has waited longest to send its request."""
        client = next(iter(self._silent))
        del self._silent[client]
        client.abort()


def _end_stream(client: Client, response: StreamingResponse) -> None:
    response.end("the server is stopping")
    client.abort_soon()
