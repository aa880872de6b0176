"""The parts of the engine that the routes of a request queue use."""

from typing import NamedTuple

from ..workers import Workers
from .blocking import BlockingFile
from .flushes import DirtyData, Durability
from .in_flight import InFlight
from .inline import InlineIo
from .threaded import ThreadedIo


class Parts(NamedTuple):
    """The parts of one open file."""

    file: BlockingFile
    workers: Workers
    in_flight: InFlight
    dirty: DirtyData
    durability: Durability
    inline: InlineIo
    threaded: ThreadedIo
