"""A TCP relay on loopback that imitates a poor network, without root."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass

from tests.support.protocol.peer import Address

_CHUNK_BYTES = 16384


@dataclass
class Link:
    """The properties of the way from the target to the initiator. A test may change them."""

    bytes_per_s: float = float("inf")
    delay_s: float = 0.0
    # Like TCP after a packet that never gets through, nothing arrives after a longer burst.
    largest_bytes: int = _CHUNK_BYTES
    address: Address = ("", 0)  # of the relay


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, link: Link) -> None:
    is_blocked = False
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while chunk := await reader.read(_CHUNK_BYTES):
            is_blocked = is_blocked or len(chunk) > link.largest_bytes
            if not is_blocked:
                await asyncio.sleep(link.delay_s + len(chunk) / link.bytes_per_s)
                writer.write(chunk)
                await writer.drain()


@contextlib.asynccontextmanager
async def relaying(target: Address, link: Link) -> AsyncIterator[Link]:
    """Forward the connections to `link.address` to the target during the block."""
    connections = []

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            responses, requests = await asyncio.open_connection(*target)
            await asyncio.gather(
                _forward(reader, requests, Link()), _forward(responses, writer, link)
            )

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(asyncio.create_task(relay(reader, writer)))

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        link.address = server.sockets[0].getsockname()
        try:
            yield link
        finally:
            for connection in connections:
                connection.cancel()
            await asyncio.gather(*connections, return_exceptions=True)
