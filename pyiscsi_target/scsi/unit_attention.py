"""Unit attention conditions of a logical unit, for each nexus (SAM-6 clause 5.14)."""

from .sense import Asc
from .task import Nexus

# The precedence of resets (SAM-6 table 47): a lower rank comes first, and replaces higher ones.
_RESET_RANK = {
    Asc.POWER_ON_OCCURRED: 0,
    Asc.DEVICE_INTERNAL_RESET: 0,
    Asc.POWER_ON_RESET_OR_BUS_DEVICE_RESET_OCCURRED: 1,
    Asc.SCSI_BUS_RESET_OCCURRED: 2,
    Asc.BUS_DEVICE_RESET_FUNCTION_OCCURRED: 3,
    Asc.I_T_NEXUS_LOSS_OCCURRED: 4,
}
_OTHER_RANK = 5


class UnitAttentions:
    """The pending conditions of each attached nexus.

    `pending` holds only nexuses that have conditions. It is usually empty, which is quick to test.

    `unseen` holds the nexuses that cannot have discovered the logical unit yet: it was added during
    their session, and they have not received its first unit attention.
    """

    __slots__ = ("nexuses", "pending", "unseen")

    def __init__(self) -> None:
        self.nexuses: dict[Nexus, None] = {}  # a set that keeps the order of arrival
        self.pending: dict[Nexus, list[Asc]] = {}
        self.unseen: set[Nexus] = set()

    def attach(self, nexus: Nexus) -> None:
        """Start keeping conditions for `nexus`."""
        self.nexuses[nexus] = None

    def detach(self, nexus: Nexus) -> None:
        """Forget `nexus` and its conditions."""
        self.nexuses.pop(nexus, None)
        self.pending.pop(nexus, None)
        self.unseen.discard(nexus)

    def establish(self, nexus: Nexus, asc: Asc) -> None:
        """Queue `asc` for one attached nexus.

        Does nothing if `asc` is already queued, or is a reset that a queued reset supersedes.
        """
        if nexus not in self.nexuses:
            return
        queue = self.pending.setdefault(nexus, [])
        if asc in queue:
            return
        rank = _RESET_RANK.get(asc, _OTHER_RANK)
        if rank < _OTHER_RANK:
            if queue and _RESET_RANK.get(queue[0], _OTHER_RANK) <= rank:
                return
            queue[:] = [other for other in queue if other not in _RESET_RANK]
            queue.insert(0, asc)
        else:
            queue.append(asc)

    def establish_for_others(self, asc: Asc, *, but: Nexus | None = None) -> None:
        """Queue `asc` for every attached nexus except `but`, which caused it."""
        for nexus in self.nexuses:
            if nexus is not but:
                self.establish(nexus, asc)

    def take(self, nexus: Nexus) -> Asc | None:
        """Remove and return the condition to report next, or None."""
        queue = self.pending.get(nexus)
        if not queue:
            return None
        self.unseen.discard(nexus)
        asc = queue.pop(0)
        if not queue:
            del self.pending[nexus]
        return asc

    def clear(self, nexus: Nexus, asc: Asc) -> None:
        """Remove a condition that has been reported to the nexus in another way."""
        queue = self.pending.get(nexus)
        if queue and asc in queue:
            queue.remove(asc)
            if not queue:
                del self.pending[nexus]
