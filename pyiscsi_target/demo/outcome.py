"""The results of a simulation, and their summary."""

from dataclasses import dataclass

from .incidents import IncidentType


@dataclass(slots=True)
class Takeover:
    """A failover from node `old` to node `new`.

    The I/O pause has three parts: `noticed_s` until the new owner detected the failure,
    `challenge_s` for the challenge, and `target_s` for the commands until it sent its first write.
    `unfinished` is True if the old owner had a write in flight when it failed.
    """

    old: str
    new: str
    last_record: int
    unfinished: bool
    noticed_s: float
    challenge_s: float
    challenged_at_s: float
    first_record: int = 0  # 0 until the new owner has written
    target_s: float = 0.0

    @property
    def gap_s(self) -> float:
        """How long no node could write."""
        return self.noticed_s + self.challenge_s + self.target_s

    def set_gap(self, gap_s: float) -> None:
        """Move the start of the I/O pause, so that it lasts for `gap_s`.

        The pause consists of detection, the challenge and the target's commands. If the old owner
        was still writing during one of these, only the rest of that phase counts.
        """
        self.target_s = min(self.target_s, gap_s)
        before_preempt_s = gap_s - self.target_s
        self.challenge_s = min(self.challenge_s, before_preempt_s)
        self.noticed_s = before_preempt_s - self.challenge_s


@dataclass(frozen=True, slots=True)
class Kept:
    """An incident in which the owner kept the disk."""

    incident: IncidentType
    owner: str
    other: str


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of each incident, and the total number of records."""

    results: list[Takeover | Kept]
    last_record: int
    omitted_results: int = 0
    """The number of incidents before those in `results`."""
    retired_records: int = 0
    """The number of records whose blocks were freed for later ones."""


def summary(outcome: Outcome) -> list[str]:
    """Return the outcome in a few lines for a terminal."""
    return [
        *(line for result in outcome.results for line in _describe(result)),
        _verdict(outcome),
    ]


def paragraphs(outcome: Outcome) -> list[str]:
    """Return a paragraph for each incident, which can be wrapped at any width."""
    lines = [*map(_paragraph, outcome.results), _verdict(outcome)]
    if outcome.omitted_results:
        listed = len(outcome.results)
        lines.insert(0, f"The last {listed} of {listed + outcome.omitted_results} incidents:")
    return lines


def _verdict(outcome: Outcome) -> str:
    if not outcome.retired_records:
        return f"All {outcome.last_record} records are on the disk, unchanged."
    return (
        f"All {outcome.last_record} records were read back unchanged, the first"
        f" {outcome.retired_records} before their space was reused."
    )


_KEPT = {
    "power": "Node {other} lost power. Node {owner} continued writing.",
    "network": "The network was partitioned. Node {owner} defended and kept the disk.",
    "slow": "The disk was slow. Node {owner} remained the owner.",
}


def _describe(outcome: Takeover | Kept) -> list[str]:
    if isinstance(outcome, Kept):
        return [_KEPT[outcome.incident].format(owner=outcome.owner, other=outcome.other)]
    lines = [
        f"Failover: {outcome.gap_s:.1f} s without writes,"
        f" from node {outcome.old} to node {outcome.new}",
        f"  {outcome.noticed_s:6.2f} s  until node {outcome.new} detected the missing heartbeats",
        f"  {outcome.challenge_s:6.2f} s  waiting for the old owner to defend the disk",
        f"  {outcome.target_s:6.2f} s  on the target: PREEMPT, reading all records, first write",
    ]
    if outcome.unfinished:
        lines.append(_unfinished(outcome))
    lines.append(
        f"After the takeover, node {outcome.old} tried to write. The disk rejected the write."
    )
    return lines


def _paragraph(outcome: Takeover | Kept) -> str:
    if isinstance(outcome, Kept):
        return _describe(outcome)[0]
    return (
        f"Failover: node {outcome.new} took over after {outcome.gap_s:.1f} s without writes"
        f" ({outcome.noticed_s:.1f} s to detect the failure,"
        f" {outcome.challenge_s:.1f} s for the challenge,"
        f" {outcome.target_s:.2f} s on the target)."
        f" The disk then rejected a write from node {outcome.old}."
    )


def _unfinished(takeover: Takeover) -> str:
    number = takeover.last_record + 1
    if takeover.first_record > number:
        return f"Record {number} reached the disk just before node {takeover.old} lost power."
    return (
        f"Node {takeover.old} lost power before record {number} reached the disk"
        " or was acknowledged."
    )
