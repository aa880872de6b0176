"""Detects two hosts writing to a disk without a reservation, which corrupts most file systems."""

PAIRS_MAX = 100  # to report and remember; initiators choose their names, so there can be many
LOCKING_MAX = 256  # twice the hosts that can share a VMFS volume


class WritingHosts:
    """The hosts, by initiator name, that write to one disk without a reservation.

    A host counts from its first write until its last session ends, so a disk may move from one host
    to another. `last` is the most recent writer, and the caller reports only writes by other hosts.
    `pairs` are the hosts that wrote while both were logged in. Hosts that all use COMPARE AND WRITE
    share the disk by design, as on VMFS.
    """

    __slots__ = ("_hosts", "_locking", "last", "pairs")

    def __init__(self) -> None:
        self.last: str | None = None
        self.pairs: set[frozenset[str]] = set()
        self._hosts: list[str] = []
        # It outlasts their sessions, because a host retries its writes before it locks again.
        self._locking: dict[str, None] = {}

    @property
    def together(self) -> list[str]:
        """The hosts that have written and are still logged in, if that puts the disk at risk."""
        is_unsafe = len(self._hosts) > 1 and any(one not in self._locking for one in self._hosts)
        return self._hosts if is_unsafe else []

    def locked(self, host: str) -> None:
        """Record that a host has sent COMPARE AND WRITE."""
        self._locking[host] = None
        if len(self._locking) > LOCKING_MAX:
            del self._locking[next(iter(self._locking))]

    def wrote(self, host: str, *, agreed: bool) -> list[str]:
        """Record a write by a host other than `last`. Return the hosts that it newly pairs with.

        `agreed` means that a reservation controls writing, or that the disk is multi-writer.
        """
        self.last = host
        if agreed:
            self._hosts.clear()
            return []
        if host in self._hosts:
            return []
        new = [other for other in self._hosts if frozenset((host, other)) not in self.pairs]
        if host in self._locking:
            new = [other for other in new if other not in self._locking]
        new = new[: PAIRS_MAX - len(self.pairs)]
        self.pairs.update(frozenset((host, other)) for other in new)
        self._hosts.append(host)
        return new

    def left(self, host: str) -> None:
        """Record that the last session of a host has ended."""
        if host in self._hosts:
            self._hosts.remove(host)
        if self.last == host:
            self.last = None
