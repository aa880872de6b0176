"""Load the web UI until killed: `python -m bench.measurements.http_clients HOST:PORT`.

Ten pages are open, and Prometheus scrapes 1,000 times a minute. Of the hostile clients, some never
finish a request, some do not read their response, and one sends garbage.
"""

import asyncio
import contextlib
import os
import random
import sys
from collections.abc import Awaitable, Callable

from bench.load_generator import RUNNING

PAGES, SLOW, NOT_READING = 10, 20, 5
SCRAPE_INTERVAL_S = 60 / 1000
GARBAGE_INTERVAL_S = 0.1
PAUSE_S = 0.5

_Client = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def _request(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()


async def _read_all(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: str) -> None:
    writer.write(_request(path))
    while await reader.read(1 << 16):
        pass


async def _open_page(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await _read_all(reader, writer, "/api/stream")


async def _scrape(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await _read_all(reader, writer, "/metrics")


async def _never_finish(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"GET / HTTP/1.1\r\n")
    while True:
        writer.write(b"X: x\r\n")
        await asyncio.sleep(PAUSE_S)


async def _never_read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(_request("/api/stream"))
    await asyncio.Event().wait()


async def _send_garbage(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(random.randbytes(1 << 16))
    await reader.read()


async def _connect(address: str, client: _Client) -> None:
    """Run one client on a new connection. The server is allowed to close it."""
    host, _, port = address.rpartition(":")
    with contextlib.suppress(OSError):
        reader, writer = await asyncio.open_connection(host, int(port))
        try:
            await client(reader, writer)
        finally:
            writer.transport.abort()


async def _repeat(address: str, client: _Client) -> None:
    while True:
        await _connect(address, client)
        await asyncio.sleep(PAUSE_S)


async def _every(interval_s: float, address: str, client: _Client) -> None:
    """Start a client at each interval, even if the previous one is still running."""
    async with asyncio.TaskGroup() as clients:
        while True:
            clients.create_task(_connect(address, client))
            await asyncio.sleep(interval_s)


async def main(address: str) -> None:
    async with asyncio.TaskGroup() as load:
        load.create_task(_every(SCRAPE_INTERVAL_S, address, _scrape))
        load.create_task(_every(GARBAGE_INTERVAL_S, address, _send_garbage))
        for count, client in (
            (PAGES, _open_page),
            (SLOW, _never_finish),
            (NOT_READING, _never_read),
        ):
            for _ in range(count):
                load.create_task(_repeat(address, client))
        print(RUNNING, file=sys.stderr, flush=True)


if __name__ == "__main__":
    if hasattr(os, "nice"):
        os.nice(19)  # real browsers run on other machines
    asyncio.run(main(sys.argv[1]))
