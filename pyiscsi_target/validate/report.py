"""The result of a validation as plain values, which `reports/` renders as text, HTML or JSON."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum

from .check import Check, Importance
from .gates import writes


class Verdict(Enum):
    """The outcome of a single check."""

    PASS = "pass"
    FAIL = "fail"
    WARN = "warn"
    SKIP = "skip"


class Conclusion(Enum):
    """The overall verdict on the target."""

    READY = "ready"
    NOT_READY = "not_ready"
    UNPROVEN = "unproven"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """A check and its outcome. `prevented` means that a skipped check should have run."""

    check: Check
    verdict: Verdict
    seen: str
    expected: str = ""
    fix: str = ""
    prevented: bool = False
    figures: Mapping[str, float] = field(default_factory=dict)
    duration_s: float = 0.0

    @property
    def leaves_doubt(self) -> bool:
        """Whether a required check could not run."""
        required = self.check.importance is Importance.REQUIRED
        return self.verdict is Verdict.SKIP and self.prevented and required


# These field names are keys in the JSON report.


@dataclass(frozen=True, slots=True)
class NexusFacts:
    """The portal and the ISID of one of a node's paths."""

    portal: str
    isid: str


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """A simulated node."""

    number: int
    initiator_name: str
    nexuses: tuple[NexusFacts, ...]


@dataclass(frozen=True, slots=True)
class TargetFacts:
    """The target and the disk. `lun` and the sizes are None if no disk was found."""

    name: str
    portal: str
    portals: tuple[str, ...] = ()
    lun: int | None = None
    disks: tuple[int, ...] = ()
    vendor: str = ""
    product: str = ""
    revision: str = ""
    serial: str = ""
    size_bytes: int | None = None
    block_size: int | None = None


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a validation run.

    If the target denied every node's login, `refused` contains the reason and advice, and the
    checks after the login are omitted.
    """

    target: TargetFacts
    nodes: Sequence[NodeFacts]
    results: Sequence[CheckResult]
    started_at: datetime
    duration_s: float
    writes_allowed: bool
    interrupted: bool = False
    refused: str = ""
    caveats: tuple[str, ...] = ()
    """Warnings from the server's config about things that the simulated nodes could not test."""
    config_changed: bool = False
    """Whether a config change ended the nodes' temporary access, so that failures prove nothing."""

    @property
    def counts(self) -> Mapping[Verdict, int]:
        """The number of checks by verdict."""
        counted = Counter(result.verdict for result in self.results)
        return {verdict: counted[verdict] for verdict in Verdict}

    @property
    def doubts(self) -> int:
        """The number of required checks that could not run."""
        return sum(result.leaves_doubt for result in self.results)

    @property
    def conclusion(self) -> Conclusion:
        """NOT_READY if a check failed, UNPROVEN if a required check could not run, else READY."""
        if self.config_changed:
            return Conclusion.UNPROVEN
        if self.counts[Verdict.FAIL]:
            return Conclusion.NOT_READY
        return Conclusion.UNPROVEN if self.doubts or self.interrupted else Conclusion.READY

    @property
    def headline(self) -> str:
        """The conclusion in one line, followed by what was and was not tested."""
        if self.config_changed:
            return (
                "UNPROVEN: the server's config changed during the validation; validate the same"
                " disk again, which also clears any reservation that this run has left"
            )
        return "; ".join((self._summary_with_scope(), *self.caveats))

    def _summary_with_scope(self) -> str:
        if self.target.lun is None:
            return self._summary()
        scope = f"LUN {self.target.lun} was tested"
        if self.doubts or self.interrupted:
            scope += " in part"
        if self._has_tested_writes():
            return f"{self._summary()}; {scope}, including writes"
        return f"{self._summary()}; {scope}, but writes were not"

    def _has_tested_writes(self) -> bool:
        """Return whether any check that writes has run.

        Even if writes are allowed, those checks skip a disk that is in use or read-only.
        """
        ran = (result.check for result in self.results if result.verdict is not Verdict.SKIP)
        return self.writes_allowed and any(writes in check.gates for check in ran)

    def _summary(self) -> str:
        if self.refused:
            return f"NOT READY for a cluster: {self.refused}"
        counts = self.counts
        passed, failed = counts[Verdict.PASS], counts[Verdict.FAIL]
        warnings = _number(counts[Verdict.WARN], "warning")
        rest = f"{passed} passed, {warnings}, {counts[Verdict.SKIP]} skipped"
        if self.conclusion is Conclusion.NOT_READY:
            return f"NOT READY for a cluster: {_number(failed, 'check')} failed ({rest})"
        if self.conclusion is Conclusion.READY:
            return f"READY for a cluster: no check failed ({rest})"
        if self.interrupted:
            return f"UNPROVEN: the validation was interrupted ({rest})"
        return f"UNPROVEN: {_number(self.doubts, 'required check')} could not be run ({rest})"


def _number(count: int, what: str) -> str:
    return f"{count} {what}{'' if count == 1 else 's'}"
