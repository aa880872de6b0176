"""The transport of the control protocol: a Unix socket, or a loopback port where there is none.

The Unix socket is in the state directory and accessible only to its owner. If the file system does
not support permissions, it is moved elsewhere (see `private_folder`).

asyncio has no Unix sockets on Windows, and some file systems cannot hold them (exFAT, and Docker
Desktop's mounts). The server then listens on a loopback port, which every local user can reach, and
writes the port and two random tokens to a private file. The client authenticates with the first
token. The server replies with the second, because after a crash another program may have the port.
"""

import asyncio
import contextlib
import json
import os
import secrets
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ...config.values import Endpoint
from ...state.store import is_unlocked
from ...util.files import open_private, remove
from ...util.permissions import make_private_directory
from .private_folder import SOCKET_NAME, choose_folder, private_folder_of

FOLDER_NAME, FILE_NAME = "loopback", "control.json"  # used instead of the Unix socket
TOKEN_LENGTH = 32
_PATH_LENGTH_MAXIMUM = 100  # fits in sockaddr_un on every platform


@dataclass(frozen=True, slots=True)
class Tokens:
    """The tokens that client and server exchange first. Both are empty on a Unix socket."""

    client: bytes = b""
    server: bytes = b""

    async def authenticate(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Authenticate a client, and reply with the server's token. Raises EOFError."""
        received = await reader.readexactly(len(self.client))
        if not secrets.compare_digest(received, self.client):
            return False
        writer.write(self.server)
        return True


type OnConnection = Callable[[Tokens, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def listen(
    directory: Path, on_connection: OnConnection, line_length_maximum: int
) -> socket.socket:
    """Accept connections, replacing a previous server's socket. Raises OSError."""
    listening, tokens = _open_socket(directory)
    await asyncio.start_server(
        partial(on_connection, tokens), sock=listening, limit=line_length_maximum
    )
    return listening


def stop_listening(listening: socket.socket) -> None:
    """Close the socket. Connections that were already accepted still reach `on_connection`.

    `asyncio.Server.close` would leave such connections open and unanswered if they have no
    transport yet.
    """
    asyncio.get_running_loop().remove_reader(listening)
    listening.close()


def _open_socket(directory: Path) -> tuple[socket.socket, Tokens]:
    if not _has_unix_sockets():
        return _loopback_socket(directory)
    folder = choose_folder(directory)
    entry = folder / SOCKET_NAME
    remove(entry, missing_ok=True)
    try:
        return _unix_socket(folder)
    except OSError:  # file systems that cannot hold a socket report a variety of errors
        remove(entry, missing_ok=True)
        entry.touch()  # health checks find the state directory by this name
        return _loopback_socket(folder)


def _unix_socket(folder: Path) -> tuple[socket.socket, Tokens]:
    listening = socket.socket(socket.AF_UNIX)
    try:
        with short_path(folder) as path:
            listening.bind(path)
            os.chmod(path, 0o600)  # no race: clients cannot connect before listen()
    except OSError:
        listening.close()
        raise
    return listening, Tokens()


def _loopback_socket(directory: Path) -> tuple[socket.socket, Tokens]:
    client, server = (secrets.token_hex(TOKEN_LENGTH // 2) for _ in range(2))
    from ...server.portal import bind  # imported late, because clients do not need it

    listening = bind(Endpoint("127.0.0.1", 0))
    try:
        folder = directory / FOLDER_NAME
        make_private_directory(folder, exist_ok=True)  # files have no mode on Windows
        with open(folder / FILE_NAME, "w", opener=open_private) as file:
            json.dump([listening.getsockname()[1], client, server], file)
    except OSError:
        listening.close()
        raise
    return listening, Tokens(client.encode(), server.encode())


@contextlib.contextmanager
def connect(directory: Path, timeout_s: float) -> Iterator[socket.socket]:
    """Connect to the server that uses `directory`. `timeout_s` applies to each operation.

    Raises OSError: FileNotFoundError, NotADirectoryError or ConnectionRefusedError if no server is
    listening, and TimeoutError if it is not accepting connections.
    """
    folder = private_folder_of(directory) if _has_unix_sockets() else directory
    is_socket = _has_unix_sockets() and not (folder / SOCKET_NAME).is_file()
    # In a copy of a state directory, a link or a port still leads to the original's server.
    if (folder != directory or not is_socket) and is_unlocked(directory):
        raise ConnectionRefusedError("no server has locked the state directory")
    if is_socket:
        with socket.socket(socket.AF_UNIX) as connection, short_path(folder) as path:
            connection.settimeout(timeout_s)
            try:
                connection.connect(path)
            except BlockingIOError:  # the backlog is full
                raise TimeoutError from None
            except PermissionError:
                if is_unlocked(directory):  # the socket of an earlier server that ran under sudo
                    raise ConnectionRefusedError from None
                raise
            yield connection
        return
    port, client, server = _read_file(folder / FOLDER_NAME / FILE_NAME)
    with socket.create_connection(("127.0.0.1", port), timeout_s) as connection:
        connection.sendall(client.encode())
        received = b""
        with contextlib.suppress(ConnectionError), connection.makefile("rb") as file:
            received = file.read(TOKEN_LENGTH)
        if not secrets.compare_digest(received, server.encode()):
            raise ConnectionRefusedError("another program has the port now")
        yield connection


def _read_file(path: Path) -> tuple[int, str, str]:
    try:
        port, client, server = json.loads(path.read_bytes())
    except ValueError as error:  # the server is still writing the file
        raise ConnectionRefusedError(f"{path}: {error}") from error
    return port, client, server


def _has_unix_sockets() -> bool:
    return sys.platform != "win32"


@contextlib.contextmanager
def short_path(directory: Path) -> Iterator[str]:
    """Yield a path to the socket that fits in an address, through /proc if necessary."""
    path = str(directory / SOCKET_NAME)
    if len(os.fsencode(path)) <= _PATH_LENGTH_MAXIMUM or not os.path.isdir("/proc/self/fd"):
        yield path
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{SOCKET_NAME}"
    finally:
        os.close(descriptor)
