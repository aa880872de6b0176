"""The command's side of backups: reads a point in time, and sends a disk that is restored."""

import asyncio
import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

from ..backup.destination import Image
from ..backup.manifest import Check
from ..backup.offline_lock import is_offline_backup, is_server_waiting, offline_backup
from ..backup.point_in_time import DiskLost, Piece, PointInTime, PointInTimeDisk, PointInTimeLost
from ..backup.reading import read_image
from ..config.model import Config
from ..state.store import is_in_use
from ..storage.dirty_bitmap import BLOCK_BYTES
from ..storage.schemes import is_volatile
from .channel import connect
from .compatibility import require_support
from .control import ControlError, Incoming, NotRunning, answer_in
from .handlers.restore import PIECE
from .offline import ask_for_data

START_TIMEOUT_S = 60.0  # for a server that is starting or stopping


class ServerStarting(PointInTimeLost):
    """An offline backup stopped so that a server can start. It can be repeated through that."""


def wait_for_server(state_dir: Path) -> bool:
    """Wait while a server is starting or stopping, and return whether one is running."""
    end_s = time.monotonic() + START_TIMEOUT_S
    while is_server_waiting(state_dir) or is_in_use(state_dir):
        with suppress(OSError), connect(state_dir, 1.0):
            return True
        if time.monotonic() > end_s:
            return True  # the request reports what is wrong
        if is_offline_backup(state_dir) and not is_server_waiting(state_dir):
            raise ControlError("another backup is running; try again when it has finished")
        time.sleep(0.1)
    return False


@contextmanager
def point_in_time_of(
    config: Config,
    path: Path,
    names: Sequence[str] = (),
    *,
    needs_server: bool = False,
    **options: object,
) -> Iterator[PointInTime]:
    """Take a point in time of these disks of the config at `path`, or of all that are served.

    Without a running server, the disks are opened here, unless the caller `needs_server`. `options`
    are those of the `backup` request. Raises ExpectedError.
    """
    state_dir = config.server.state_dir
    persistent = [name for name, disk in config.disks.items() if not is_volatile(disk.path)]
    opens = [name for name in dict.fromkeys(names or persistent) if name in config.disks]
    is_offline = not wait_for_server(state_dir)
    with suppress(NotRunning):
        require_support(state_dir, "forget_changes")  # older servers send another format
    options |= {"disks": [*names], "yields": is_offline}
    try:
        with (
            offline_backup(state_dir) if is_offline else nullcontext(),
            ask_for_data(
                config, path, "backup", opens=opens, needs_server=needs_server, **options
            ) as (answer, incoming),
        ):
            disks = [PointInTimeDisk(**disk) for disk in answer["disks"]]
            yield PointInTime(
                answer["time_s"],
                disks,
                answer["not_ready"],
                answer["state"],
                answer["config_text"],
                dict(answer["reserves"]),
                partial(_read, disks, incoming, accepts_unreadable="backup" in options),
            )
    except PointInTimeLost as error:
        if is_offline and wait_for_server(state_dir):
            message = "a server has started meanwhile; try again"
            raise ServerStarting(message) from error
        raise


def _read(
    disks: Sequence[PointInTimeDisk], incoming: Incoming, *, accepts_unreadable: bool
) -> Iterator[tuple[PointInTimeDisk, Iterator[Piece]]]:
    for disk in disks:
        pieces = _pieces(incoming, accepts_unreadable)
        yield disk, pieces
        with suppress(DiskLost):
            for _ in pieces:  # skip what the caller did not read
                pass


def _pieces(incoming: Incoming, accepts_unreadable: bool) -> Iterator[Piece]:
    header, buffer = memoryview(bytearray(PIECE.size)), memoryview(bytearray(BLOCK_BYTES))
    try:
        while True:
            incoming.fill(header)
            offset, length, mask, unreadable, data_bytes = PIECE.unpack(header)
            if not length:
                break
            incoming.fill(buffer[:data_bytes])
            if unreadable and not accepts_unreadable:
                raise PointInTimeLost(f"the disk cannot be read near byte {offset}")
            yield Piece(offset, length, buffer[:data_bytes] or None, mask, unreadable)
        status = json.loads(incoming.line())
    except ControlError as error:
        raise PointInTimeLost(str(error)) from error
    except OSError as error:
        raise PointInTimeLost("the server exited before all data was copied") from error
    if status["ended"]:
        raise PointInTimeLost(status["ended"])
    if status["lost"]:
        raise DiskLost(status["lost"])


def send_image(incoming: Incoming, image: Image, progress: Callable[[int, int], None]) -> None:
    """Send a verified image after a `restore_disk` request. Raises ExpectedError."""
    check = Check(time_s=time.time())

    async def send_pieces() -> None:
        async with aclosing(read_image(image, check)) as pieces:
            async for piece in pieces:
                assert piece.data is not None
                header = PIECE.pack(piece.offset_bytes, piece.length_bytes, 0, 0, len(piece.data))
                incoming.send(header + piece.data)
                progress(piece.offset_bytes, image.entry.size_bytes)

    with suppress(OSError):  # the server has failed, and its response says why
        asyncio.run(send_pieces())
        if check.is_damaged and not (image.check and image.check.is_damaged):
            raise ControlError(f"{image.path}: was damaged while it was being read")
        incoming.send(PIECE.pack(0, 0, 0, 0, 0))
    try:
        answer_in(incoming.line())
    except OSError as error:
        raise ControlError("the server closed the connection; see its log") from error
