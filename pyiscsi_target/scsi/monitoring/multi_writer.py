"""Detects two hosts writing to a disk without a reservation, which corrupts most file systems."""

from ...log import never_raises

# How many hosts that use COMPARE AND WRITE are remembered: twice as many as can share a VMFS
# volume.
LOCKING_MAX = 256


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
        self._pairs: dict[str, str] = {}  # maps each host to one that it has written in turns with
        # The hosts that use COMPARE AND WRITE. They are remembered after their sessions end,
        # because a host that reconnects retries its writes before it sends that command again.
        self._locking: dict[str, None] = {}

    @property
    def together(self) -> list[str]:
        """The logged-in hosts that have written in turns (A, B, A).

        Pairs in which both hosts use COMPARE AND WRITE are left out.
        """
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
        """Record a write by a host other than the previous writer.

        Returns the hosts that have written since this host's previous write. A host is left out if
        both it and `host` have already been reported, or if both use COMPARE AND WRITE.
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
        """Forget which hosts have written in turns (A, B, A), until they do so again."""
        self._pairs.clear()
