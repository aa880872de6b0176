"""What the disks of a server are at one instant, for whoever copies them.

The content is read afterwards, while hosts go on writing: the server keeps what they change.
`admin.backup_client` gives an `PointInTime` of a running server, or of disks that no server uses.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from ..state.store import Document
from ..storage.base import Buffer
from ..util.errors import ExpectedError

PIECE_BYTES = 1 << 20  # the most that a piece has


class PointInTimeLost(ExpectedError):
    """The rest of the content cannot be read any more. The message says why."""


@dataclass(frozen=True, slots=True)
class PointInTimeDisk:
    """One disk as hosts saw it. Its config may leave some of these sizes to its image.

    `data_bytes`: about how much of it is no hole, for the progress. None: unknown.
    """

    name: str
    size_bytes: int
    block_size: int
    physical_block_size: int
    data_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class Piece:
    """The next `length_bytes` of a disk. `data`: None if they are a hole, which has any length.

    The data is valid until the next piece is read. It begins at a multiple of 64 KiB.
    """

    offset_bytes: int
    length_bytes: int
    data: Buffer | None


class PointInTime(ABC):
    """The disks and the state of a server at one instant.

    It ends when all disks are read, or at the end of a `with` block. What is left then is given up.

    `time_s`: when it was, as `time.time` counts. `not_ready`: the disks without content, with the
    reason of each. `state`: all documents of the state directory by name, as `StateStore.save`
    takes them. Those of disks in Ceph are among them.
    """

    time_s: float
    disks: Sequence[PointInTimeDisk]
    not_ready: Mapping[str, str]
    state: Mapping[str, Document]

    @abstractmethod
    def read(self) -> Iterator[tuple[PointInTimeDisk, Iterator[Piece]]]:
        """Each disk in the order of `disks`, with its whole content from front to back. Only once.

        Blocking. Both raise InstantLost. Then nothing of this instant counts, whatever was read.
        """
