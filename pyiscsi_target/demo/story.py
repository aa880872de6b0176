"""The demo's narration: a short text and a full sentence for each kind of event."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from ..util.sizes import format_number

EventType = Literal["step", "record", "wait", "power", "refused", "good"]
"""Determines the color of an event."""


@dataclass(frozen=True, slots=True)
class Event:
    """Something that `node` did, `at_s` seconds after the start.

    `text` describes it in technical terms for the terminal, and `sentence` in plain words for the
    web UI. Both are shown after the node's name. `disk` is a short label for the disk column, such
    as "12" for record 12.
    """

    at_s: float
    node: str
    type: EventType
    text: str
    disk: str = ""
    sentence: str = ""


class Line(NamedTuple):
    """An event template. `other` is the peer's name, and `count` a record number or a total."""

    type: EventType
    text: str
    sentence: str
    disk: str = ""

    def event(self, at_s: float, node: str, **values: object) -> Event:
        """Create an event by substituting `values` into the template."""
        for name, value in values.items():
            if isinstance(value, float):
                values[name] = format_number(value)
        text, sentence, disk = (
            part.format(node=node, **values) for part in (self.text, self.sentence, self.disk)
        )
        return Event(at_s, node, self.type, text, disk, sentence)


LOGS_IN = Line("step", "logs in", "connects to the disk.")
REGISTERS = Line(
    "step", "registers key {key:016X}", "registers a key on the disk to gain write access."
)
RESERVES = Line(
    "good",
    "reserves: owns the quorum",
    "reserves the disk. It is now the owner and starts writing records.",
    "{node} owns",
)
WRITES = Line("record", "writes record {count}", "writes record {count}.", "{count}")

LOSES_POWER = Line(
    "power",
    "LOSES POWER writing record {count}",
    "loses power while writing record {count}. It still holds the reservation.",
)
LOSES_POWER_IDLE = Line(
    "power",
    "LOSES POWER",
    "loses power. The owner is not affected and continues writing.",
)
HAS_POWER = Line("step", "reconnects as the same nexus", "restarts and reconnects to the disk.")
NETWORK_CUT = Line(
    "power",
    "NETWORK DOWN: cannot reach {other}",
    "loses its network connection to node {other}. Both nodes can still reach the disk.",
)
NETWORK_BACK = Line("step", "can reach {other} again", "can reach node {other} again.")
DISK_SLOW = Line(
    "power",
    "DISK IS SLOW: {latency_s} s per write",
    "waits {latency_s} s for each write because the disk is slow. It remains the owner, because"
    " a slow disk is not a node failure.",
)
DISK_FAST = Line(
    "step", "disk latency is normal again", "sees normal disk latency again. Nothing else changed."
)

MISSES = Line(
    "wait",
    "misses {count} heartbeats from {other}",
    "has received no heartbeat from node {other} for {silence_s} s.",
)
CHALLENGES = Line(
    "wait",
    "challenges, waits {challenge_s} s",
    "cannot tell whether node {other} or the network has failed. It challenges the owner through"
    " the disk and waits {challenge_s} s.",
)
NO_DEFENCE = Line(
    "step", "challenge is not contested", "gets no response, which means that node {other} is down."
)
TAKES_OVER = Line(
    "good",
    "preempts {other}: owns the quorum",
    "takes over the disk, which now rejects all writes from node {other}.",
    "{node} owns",
)
READS_BACK = Line(
    "good",
    "reads back all {count} records",
    "now owns the disk. It verifies all {count} acknowledged records and continues writing.",
)
DEFENDS = Line(
    "good",
    "preempts the challenger",
    "defends the disk by removing the registration of node {other}.",
)
IS_PREEMPTED = Line(
    "refused",
    "is preempted: the owner is alive",
    "loses the challenge: node {other} is alive and keeps the disk.",
)
IS_REFUSED = Line(
    "refused",
    "record {count}: RESERVATION CONFLICT",
    "tries to write anyway, but the disk rejects the write, so the data of node {other} is safe.",
    "denied",
)
REGISTERS_AGAIN = REGISTERS._replace(
    sentence="registers again. If the owner fails, it can take over the disk."
)
READS_ALL = Line(
    "good", "reads all {count} records", "reads all {count} records: none was lost or modified."
)
