"""Whether a logical unit requires the slow path, and why."""

from enum import Enum, auto


class Reason(Enum):
    """Why a command of the logical unit may have to wait or fail, whichever nexus sends it."""

    NOT_READY = auto()  # the medium is ejected or unavailable
    WITHHELD = auto()  # a restore is writing to the medium
    FAULT = auto()  # fault injection
    RATE_LIMIT = auto()
    QUIESCE = auto()
    ORDERING = auto()  # an ORDERED or HEAD OF QUEUE task
    STALE_WRITE = auto()
    OUTDATED_TASK = auto()


class SlowPath(set[tuple[Reason, object]]):
    """The set of current reasons for the slow path, each with the object that causes it.

    The slow path is required while the set is not empty.
    """

    def require(self, reason: Reason, source: object = None) -> None:
        """Require the slow path until `release` is called with the same arguments."""
        self.add((reason, source))

    def release(self, reason: Reason, source: object = None) -> None:
        """Remove a reason, if it is present."""
        self.discard((reason, source))
