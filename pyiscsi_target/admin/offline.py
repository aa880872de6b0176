"""Changes of disks by commands: the running server makes them, or the command itself.

Without a server, the command opens the disks in its own process and calls the handler that the
server would call. So each operation exists once. The state directory is locked meanwhile, and no
server can start in between.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from socket import socket, socketpair
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any

from ..config.model import Config
from ..config.pipe import folder_of
from ..disks.disk import ServedDisk
from ..disks.served import ServedDisks
from ..disks.state_router import StateRouter, state_to_change
from ..storage.base import StorageError, StorageFault
from ..storage.schemes import image_path
from ..util.errors import ExpectedError
from ..util.threads import run_in_thread
from .control import Incoming, Json, NotRunning, answer_in, ask, asking, send
from .handlers.disks import disk_requests


def change_disks(
    config: Config,
    path: Path,
    request: str,
    *,
    opens: Sequence[str] = (),
    needs_server: bool = False,
    **arguments: object,
) -> Json:
    """Let the server of the config at `path` answer a request, or answer it here if none runs.

    `opens`: the disks whose content the request needs. Without them it concerns the stored state of
    all disks. Raises ExpectedError: also if none runs and the request `needs_server`.
    """

    async def answer() -> Json:
        async with _answered(config, path, request, opens, arguments) as answer:
            return answer

    try:
        return ask(config.server.state_dir, request, **arguments)
    except NotRunning:
        if needs_server:
            raise
        return asyncio.run(answer())


@contextmanager
def ask_for_data(
    config: Config,
    path: Path,
    request: str,
    *,
    opens: Sequence[str],
    needs_server: bool = False,
    **arguments: object,
) -> Iterator[tuple[Json, Incoming]]:
    """As `change_disks`, for a `LongAnswer`: the data can be read until the block ends."""
    with ExitStack() as stack:
        try:
            found = asking(config.server.state_dir, request, **arguments)
            answer, incoming = stack.enter_context(found)
        except NotRunning:
            if needs_server:
                raise
            sends = partial(_send, _answered(config, path, request, opens, arguments))
            incoming = Incoming(stack.enter_context(_other_end(sends)))
            answer = answer_in(incoming.line())
        yield answer, incoming


@contextmanager
def _other_end(sends: Callable[[socket], Coroutine[Any, Any, None]]) -> Iterator[socket]:
    """A connection to a thread of this process, which sends as a server does."""
    ours, its = socketpair()
    thread = Thread(target=lambda: asyncio.run(sends(its)), name="disks without a server")
    thread.start()
    try:
        with ours:
            yield ours
    finally:
        thread.join()


async def _send(answered: AbstractAsyncContextManager[Json], connection: socket) -> None:
    reader, writer = await asyncio.open_connection(sock=connection)
    try:
        async with answered as answer:
            await send(answer, reader, writer)
    except ExpectedError as error:
        await send({"error": str(error)}, reader, writer)
    finally:
        writer.close()


@asynccontextmanager
async def _answered(
    config: Config, path: Path, request: str, opens: Sequence[str], arguments: Json
) -> AsyncIterator[Json]:
    """The answer to a request. The disks are open until the block ends."""
    named = {name: disk for name, disk in config.disks.items() if not opens or name in opens}
    files = {image_path(disk.path, folder_of(path)): disk for disk in config.disks.values()}
    others = {file: disk.image_format for file, disk in files.items() if file is not None}
    config = config.model_copy(update={"disks": named})
    async with _opened(config, path) as disks:
        for name in opens:
            await _open(disks.by_name[name], may_be_missing=request in ("restore", "backup"))
        handlers = disk_requests(disks, merge_limit_bytes=None, others=others)
        yield await handlers[request](arguments)


@asynccontextmanager
async def _opened(config: Config, path: Path) -> AsyncIterator[ServedDisks]:
    """The disks as a server has them before it opens their files."""
    disks = ServedDisks(folder_of(path))
    with _state(config) as state:
        disks.use_state(state)
        identities = disks.identities(config)
        try:
            for name in config.disks:
                disks.add(disks.make(name, config, identities[name]))
            yield disks
        finally:
            await disks.close()


async def _open(disk: ServedDisk, *, may_be_missing: bool) -> None:
    """Open a disk, but do not create it. If that fails, it is not ready, as in a server."""
    try:
        await run_in_thread(partial(_require_file, disk))
        await disk.open()
    except StorageError as error:
        if error.fault is StorageFault.MISSING and not may_be_missing:
            raise
        disk.mark_not_ready(error)


def _require_file(disk: ServedDisk) -> None:
    if disk.path is not None and not os.path.lexists(disk.path):
        raise StorageError(StorageFault.MISSING, f"{disk.path}: no such file")


@contextmanager
def _state(config: Config) -> Iterator[StateRouter]:
    """The state of the disks. If they were never served, there is none, and none is left behind."""
    directory = config.server.state_dir
    with (
        TemporaryDirectory(prefix="pyiscsi-target-") as temporary,
        state_to_change(config, directory if directory.is_dir() else Path(temporary)) as state,
    ):
        yield state
