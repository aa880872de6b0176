"""Notices when two hosts write a disk without a reservation: that destroys most file systems."""

PAIRS_MAX = 100  # reported and remembered; initiators choose their names, so there may be many


class WritingHosts:
    """The hosts that write one disk without a reservation. A host is an initiator name.

    A host counts from its first write until its last session ends. So a disk may move from one host
    to another. `last` is the host that wrote last: the caller reports only writes of other hosts.
    `pairs` are the hosts that wrote while both were logged in.
    """

    __slots__ = ("_hosts", "last", "pairs")

    def __init__(self) -> None:
        self.last: str | None = None
        self.pairs: set[frozenset[str]] = set()
        self._hosts: list[str] = []

    @property
    def together(self) -> list[str]:
        """Those that have written and are still logged in, if there are several."""
        return self._hosts if len(self._hosts) > 1 else []

    def wrote(self, host: str, *, agreed: bool) -> list[str]:
        """Note that another host than `last` writes, and return the hosts that make a new pair.

        `agreed`: a reservation says who may write, or the disk is made for several writers.
        """
        self.last = host
        if agreed:
            self._hosts.clear()
            return []
        if host in self._hosts:
            return []
        new = [other for other in self._hosts if frozenset((host, other)) not in self.pairs]
        new = new[: PAIRS_MAX - len(self.pairs)]
        self.pairs.update(frozenset((host, other)) for other in new)
        self._hosts.append(host)
        return new

    def left(self, host: str) -> None:
        """Note that the last session of a host has ended."""
        if host in self._hosts:
            self._hosts.remove(host)
        if self.last == host:
            self.last = None
