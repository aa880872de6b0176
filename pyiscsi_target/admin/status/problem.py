"""What a problem is, and which kinds there are.

A new kind needs a row in `KINDS`, and a function that finds it. Everybody who shows problems shows
them all, so nothing else has to change.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from ..schema import ProblemReport

NAMES_SHOWN = 5  # of disks in one entry
PASSING_S = 30.0  # problems that often end by themselves are logged after this time


@dataclass(frozen=True, slots=True)
class Kind:
    """How the log tells of a kind of problems.

    `begins`, `ends`: whether events of their own say that already. `settles_s`: how long a problem
    must last, or be away, before that is logged. `spreads`: whether one cause can make many
    disks have it, which are one entry then (see `summary`).
    """

    begins: bool = False
    ends: bool = False
    settles_s: float = 0.0
    spreads: bool = False


# fmt: off
# The worst first
KINDS: dict[str, Kind] = {
    "disk_not_ready":    Kind(begins=True, ends=True),  # disk_not_ready, disk_back
    "reservations_lost": Kind(begins=True, ends=True),  # and lost_reservations_cleared
    "disk_hangs":        Kind(begins=True, ends=True),  # and disk_answers
    "disk_file_lost":    Kind(begins=True),
    "image_harmed":      Kind(begins=True),
    "used_here":         Kind(),
    "two_writers":       Kind(begins=True),
    "writes_lost":       Kind(),
    "ceph_silent":       Kind(begins=True, ends=True),  # waiting_for_ceph, ceph_answers
    "portal_missing":    Kind(begins=True, ends=True),  # and listening
    "gateways_differ":   Kind(begins=True),  # config_differs
    "gateway_silent":    Kind(settles_s=PASSING_S),
    "gateway_cut_off":   Kind(),
    "disk_full":         Kind(spreads=True),
    "disk_nearly_full":  Kind(settles_s=PASSING_S, spreads=True),
    "backup_failed":     Kind(),
    "backup_late":       Kind(),
    "name_shared":       Kind(),
    "host_unsteady":     Kind(),
    "registration_left": Kind(begins=True, spreads=True),
    "holder_gone":       Kind(settles_s=PASSING_S, spreads=True),  # or a host restarts
    "holder_removed":    Kind(spreads=True),
    "initiator_refused": Kind(begins=True, ends=True),  # login_denied or discovery_empty; login
}
# fmt: on


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that needs somebody. `text` and `remedy` are sentences.

    `command`: a line for a shell that helps. `harm`: why a disk does not work or its data is in
    danger, in a few words. `port`: whose registration is left. `address`, `target`,
    `needs_password`: of a refused initiator.
    """

    kind: str
    text: str
    remedy: str
    command: str | None = None
    disk: str | None = None
    initiator: str | None = None
    port: str | None = None
    harm: str | None = None
    address: str | None = None
    target: str | None = None
    needs_password: bool = False

    def report(self) -> ProblemReport:
        return {
            "kind": self.kind,
            "disk": self.disk,
            "initiator": self.initiator,
            "initiator_port": self.port,
            "address": self.address,
            "target": self.target,
            "needs_password": self.needs_password,
            "text": self.text,
            "remedy": self.remedy,
            "command": self.command,
        }


def summary(problems: Iterable[Problem]) -> list[Problem]:
    """The same problems for people: one entry for what has one cause and one remedy."""
    entries: dict[object, list[Problem]] = {}
    for one in problems:
        cause = one.kind, one.initiator, one.port, one.remedy, one.command
        entries.setdefault(cause if KINDS[one.kind].spreads else id(one), []).append(one)
    return [_together(*same) for same in entries.values()]


def _together(first: Problem, *others: Problem) -> Problem:
    if not others:
        return first
    names = [str(one.disk) for one in others]
    if len(names) > NAMES_SHOWN:
        names[NAMES_SHOWN:] = [f"{len(names) - NAMES_SHOWN} more"]
    return replace(first, disk=None, text=f"{first.text} The same holds for: {', '.join(names)}.")
