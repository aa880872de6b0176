"""Detects two hosts writing to a disk without a reservation, which corrupts most file systems."""

from ...log import never_raises

LOCKING_MAX = 256  # twice the hosts that can share a VMFS volume


class WritingHosts:
    """The hosts, by initiator name, that write to one disk without a reservation.

    A disk may move from one host to another, so hosts write together only if A, B and then A write
    while both stay logged in. Hosts that all use COMPARE AND WRITE share the disk by design, as on
    VMFS. `last` is the most recent writer, and the caller reports only writes by other hosts.
    """

    __slots__ = ("_hosts", "_locking", "_pairs", "last")

    def __init__(self) -> None:
        self.last: str | None = None
        self._hosts: list[str] = []  # in the order of their last writes
        self._pairs: dict[str, str] = {}  # each host that has alternated, and with which other
        # It outlasts their sessions, because a host retries its writes before it locks again.
        self._locking: dict[str, None] = {}

    @property
    def together(self) -> list[str]:
        """The hosts that have alternated and are still logged in, if that puts the disk at risk."""
        hosts: set[str] = set()
        for host, other in self._pairs.items():
            if host not in self._locking or other not in self._locking:
                hosts.update((host, other))
        return sorted(hosts)

    @never_raises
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
            self._pairs.clear()
            return []
        between = []
        if host in self._hosts:
            position = self._hosts.index(host)
            between = self._hosts[position + 1 :]
            del self._hosts[position]
        self._hosts.append(host)
        new = []
        for other in between:
            is_known = host in self._pairs and other in self._pairs
            is_safe = host in self._locking and other in self._locking
            if not (is_known or is_safe):
                self._pairs.setdefault(host, other)
                self._pairs.setdefault(other, host)
                new.append(other)
        return new

    def left(self, host: str) -> None:
        """Record that the last session of a host has ended."""
        if host in self._hosts:
            self._hosts.remove(host)
        self._pairs = {
            writer: other for writer, other in self._pairs.items() if host not in (writer, other)
        }
        if self.last == host:
            self.last = None

    @never_raises
    def reserved(self) -> None:
        """Record a reservation, which decides who writes from now on."""
        self.last = None
        self._hosts.clear()
        self._pairs.clear()

    def dismiss(self) -> None:
        """Report no hosts as `together` until they alternate again."""
        self._pairs.clear()
