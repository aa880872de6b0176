'''The Check type, and the decorator that turns a function into a check.

    area = Area("Reservations", free_disk)

    @area.check("SPC-5 clause 5.14.9", windows=WindowsTest.PERSISTENT_RESERVATION)
    async def one_owner(cluster: Cluster) -> str:
        """The disk has only one owner.

        No other node can reserve a disk that is reserved.
        """

The first line of the docstring is the check's title, and the rest describes what a pass proves.
Both appear in reports and in the manual. The check's ID is the function name with dashes. Scripts
rely on these IDs, so a released check must never be renamed.
'''

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, StrEnum

from .cluster import Cluster
from .outcome import Passed

CheckFunction = Callable[[Cluster], Awaitable[Passed | str]]  # raises Failed, Skipped
Gate = Callable[[Cluster], Awaitable[None]]  # raises Failed, Skipped


class Importance(Enum):
    """The severity of a failure: FAIL for REQUIRED checks, and WARN for all others."""

    REQUIRED = "required"
    RECOMMENDED = "recommended"
    INFORMATIONAL = "informational"


class WindowsTest(StrEnum):
    """The storage tests in Windows cluster validation that depend on the target."""

    ALL_DISKS = "List All Disks"
    CLUSTER_DISKS = "List Potential Cluster Disks"
    LATENCY = "Validate Disk Access Latency"
    ARBITRATION = "Validate Disk Arbitration"
    FAILOVER = "Validate Disk Failover"
    FILE_SYSTEM = "Validate File System"
    MPIO = "Validate Microsoft MPIO-Based Disks"
    MULTIPLE_ARBITRATION = "Validate Multiple Arbitration"
    VPD = "Validate SCSI Device Vital Product Data (VPD)"
    PERSISTENT_RESERVATION = "Validate SCSI-3 Persistent Reservation"
    SIMULTANEOUS_FAILOVER = "Validate Simultaneous Failover"


@dataclass(frozen=True, slots=True)
class Check:
    """A single validation check.

    `clause` cites the standard that requires the behavior, and `windows` names the corresponding
    Windows test. `gates` run first, in order, and put the nodes and the disk into the state that
    `run` expects. `fix` is the advice to show on failure.
    """

    id: str
    area: str
    title: str
    proves: str
    clause: str
    importance: Importance
    run: CheckFunction
    gates: tuple[Gate, ...] = ()
    windows: str = ""
    fix: str = ""


class Area:
    """A section of the report, with its checks in execution order.

    `gates` run before each check's own gates. `windows` and `fix` are defaults for the checks.
    """

    def __init__(self, title: str, *gates: Gate, windows: str = "", fix: str = "") -> None:
        self.title = title
        self._gates = gates
        self._windows = windows
        self._fix = fix
        self.checks: list[Check] = []

    def check(
        self,
        clause: str,
        *gates: Gate,
        importance: Importance = Importance.REQUIRED,
        windows: str | None = None,
        fix: str | None = None,
    ) -> Callable[[CheckFunction], Check]:
        """Return a decorator that adds a function to this area as its next check."""

        def add(run: CheckFunction) -> Check:
            title, _, proves = (inspect.getdoc(run) or "").partition("\n\n")
            check = Check(
                id=run.__name__.replace("_", "-"),
                area=self.title,
                title=title.removesuffix("."),
                proves=" ".join(proves.split()),
                clause=clause,
                importance=importance,
                run=run,
                gates=(*self._gates, *gates),
                windows=self._windows if windows is None else windows,
                fix=self._fix if fix is None else fix,
            )
            self.checks.append(check)
            return check

        return add
