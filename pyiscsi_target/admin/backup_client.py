"""Reads the instant of a backup, in the process of a command."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from ..backup.point_in_time import PIECE_BYTES, Piece, PointInTime, PointInTimeDisk, PointInTimeLost
from ..config.model import Config
from .control import ControlError, Incoming, Json
from .handlers.backup import PIECE
from .offline import ask_for_data


@contextmanager
def instant_of(
    config: Config, path: Path, names: Sequence[str], *, needs_server: bool = False
) -> Iterator[PointInTime]:
    """The instant of these disks of the config at `path`, with a running server or without one.

    Hosts go on while it is read. With `needs_server`, one must be running. Raises ExpectedError.
    """
    with ask_for_data(
        config, path, "backup", opens=names, needs_server=needs_server, disks=[*names]
    ) as (answer, incoming):
        yield _ReceivedInstant(answer, incoming)


class _ReceivedInstant(PointInTime):
    def __init__(self, answer: Json, incoming: Incoming) -> None:
        self.time_s = answer["time_s"]
        self.disks = [PointInTimeDisk(**disk) for disk in answer["disks"]]
        self.not_ready = answer["not_ready"]
        self.state = answer["state"]
        self._incoming = incoming
        self._buffer = memoryview(bytearray(PIECE_BYTES))

    def read(self) -> Iterator[tuple[PointInTimeDisk, Iterator[Piece]]]:
        for disk in self.disks:
            pieces = self._pieces(disk)
            yield disk, pieces
            for _ in pieces:  # the next disk comes after the last piece
                pass
        self._next_length()

    def _pieces(self, disk: PointInTimeDisk) -> Iterator[Piece]:
        offset = 0
        while offset < disk.size_bytes:
            length = self._next_length()
            yield Piece(offset, abs(length), self._receive(length) if length > 0 else None)
            offset += abs(length)

    def _next_length(self) -> int:
        """See `PIECE`. 0: all was read."""
        length: int = PIECE.unpack(self._receive(PIECE.size))[0]
        if length == 0:
            with _failures():
                lost = json.loads(self._incoming.line())["lost"]
            if lost is not None:
                raise PointInTimeLost(lost)
        return length

    def _receive(self, length: int) -> memoryview:
        data = self._buffer[:length]
        with _failures():
            self._incoming.fill(data)
        return data


@contextmanager
def _failures() -> Iterator[None]:
    try:
        yield
    except ControlError as error:
        raise PointInTimeLost(str(error)) from error
    except OSError as error:
        raise PointInTimeLost("the server ended before all was copied; start it again") from error
