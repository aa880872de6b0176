"""Check outcomes: a check returns what it observed, or raises Failed or Skipped."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Passed:
    """What a check observed. `figures` holds its measurements, with the unit in each name."""

    seen: str
    figures: Mapping[str, float] = field(default_factory=dict)


class Failed(Exception):
    """The target did not behave as the check requires.

    The verdict is FAIL for a required check and WARN otherwise; `warns` forces WARN. `fix`
    overrides the check's default advice when the cause is known more precisely.
    """

    def __init__(self, seen: str, expected: str, *, fix: str = "", warns: bool = False) -> None:
        super().__init__(seen)
        self.seen = seen
        self.expected = expected
        self.fix = fix
        self.warns = warns


class Skipped(Exception):
    """The check cannot run.

    `prevented` is True if the check should have run, for example if the disk is in use. It is False
    if the target does not support the feature or the user did not allow the check.
    """

    def __init__(self, reason: str, *, prevented: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.prevented = prevented
