"""The file calls of an operation, and how one of them fails."""

import errno
from typing import Literal, NamedTuple

# A call site is where a decision is made, which these modules only serve.
_PLUMBING = ("util/", "storage/file/engine/", "storage/file/file_mark.py")

Extent = Literal["once", "file", "drive", 2, 3, 4]
"""What fails: only the call, each later lookup and read of its file, or all calls to its drive.

A number is an *outage*: the drive fails that many calls in a row, and then works again.
"""

OUTAGES: tuple[Extent, ...] = (2, 3, 4)
EXTENTS: tuple[Extent, ...] = ("once", "file", "drive", *OUTAGES)
ERRNOS = (errno.EIO, errno.EHOSTDOWN)


class Call(NamedTuple):
    """One file call, in terms that are the same in every run of its operation."""

    role: str
    """The process: "command", "server" or "worker"."""
    function: str
    path: str
    """Relative to the lab, with a star for each time or random number."""
    stack: str
    """The package's frames as FILE:LINE:FUNCTION, innermost first."""
    number: int
    """Counts the calls that agree in all other fields."""

    @property
    def callers(self) -> list[str]:
        """The innermost line in each module of the stack, starting with the call site."""
        lines = self.stack.split()
        by_module: dict[str, str] = {}
        for line in lines:
            if not line.startswith(_PLUMBING):
                by_module.setdefault(line.partition(":")[0], line)
        return [*by_module.values()] or lines[:1] or ["a thread"]

    @property
    def site(self) -> str:
        return self.callers[0]


class Fault(NamedTuple):
    call: Call
    extent: Extent
    errno: int

    def __str__(self) -> str:
        call = self.call
        extent = f"{self.extent} calls" if self.extent in OUTAGES else self.extent
        return (
            f"{errno.errorcode[self.errno]} ({extent}) for the {call.role}'s {call.function}"
            f" of {call.path}, number {call.number} at {' < '.join(call.stack.split()[:7])}"
        )
