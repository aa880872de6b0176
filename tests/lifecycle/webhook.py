"""A recipient for notifications, in the simulation's own network namespace."""

import asyncio
import contextlib
import re

_PORT = 8099
WEBHOOK_URL = f"http://127.0.0.1:{_PORT}/alerts"


async def start_webhook() -> asyncio.Server:
    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            head = await reader.readuntil(b"\r\n\r\n")
            for length in re.findall(rb"(?i)content-length: (\d+)", head):
                await reader.readexactly(int(length))
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")

    return await asyncio.start_server(accept, "127.0.0.1", _PORT)
