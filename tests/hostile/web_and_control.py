"""Attacks on the web UI and the control socket."""

import asyncio
import contextlib
import socket

from pyiscsi_target.admin.control.private_folder import SOCKET_NAME
from tests.hostile.attacks import attack

SCRAPE = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


async def send(family, address, data, *, reads):
    """Connect and send. With `reads`, read everything before closing."""
    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_STREAM) as connection:
        connection.setblocking(False)
        with contextlib.suppress(ConnectionError, BlockingIOError):
            await loop.sock_connect(connection, address)
            await loop.sock_sendall(connection, data)
            while reads and await loop.sock_recv(connection, 65536):
                pass


@attack
async def invalid_http_requests(attacker):
    """Mix metrics scrapes with HTTP requests that are malformed, too long or incomplete."""
    requests = [SCRAPE, SCRAPE[:9], b"X" * 70000 + b"\r\n\r\n", attacker.random.randbytes(300)]
    for data in requests * 2:
        await send(socket.AF_INET, attacker.target.web, data, reads=data is SCRAPE)


@attack
async def invalid_control_requests(attacker):
    """Send control requests that are not JSON, too long, too deeply nested or incomplete."""
    requests = [
        b'{"request": "reservations"}\n',
        b'{"request": "resize", "disk": "bad", "size_bytes": ' + b"9" * 5000 + b"}\n",
        b"[" * 60000 + b"\n",
        b"x" * 100000,
        attacker.random.randbytes(300) + b"\n",
        b'{"request"',
    ]
    path = str(attacker.target.state_dir / SOCKET_NAME)
    for data in requests * 2:
        await send(socket.AF_UNIX, path, data, reads=data.endswith(b"\n"))
