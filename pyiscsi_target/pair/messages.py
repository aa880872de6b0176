"""The messages between two gateways, which run different versions during an upgrade.

Each side ignores unknown fields. A release may add fields, but must not require them of the
previous release, and must keep sending the fields that the previous release requires.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, Self

from .digests import Difference, Digests

Message = dict[str, Any]

# The configs differ in an unknown key. This asks the standby to send all of its digests.
UNKNOWN = Difference("", is_harmful=False)


@dataclass(frozen=True, slots=True)
class Answer:
    """The active gateway's response to a poll."""

    sessions: int  # the number of logged-in initiators that are responding
    # For each initiator that has responded recently, the seconds since its last response.
    reached: Mapping[str, float]
    differs: Difference | None = None  # how the two gateways' configs differ, if they do
    # The gateway no longer accepts initiators, but is still closing its disks.
    is_leaving: bool = False
    silent: frozenset[str] = frozenset()  # logged-in initiators that are not responding

    def encode(self) -> Message:
        return {
            "sessions": self.sessions,
            "reached": list(self.reached),
            "reached_s": list(self.reached.values()),
            "differs": self.differs and asdict(self.differs),
            "is_leaving": self.is_leaving,
            "silent": sorted(self.silent),
        }

    @classmethod
    def decode(cls, message: Message) -> Self:
        if "sessions" not in message:  # the owner is a server without [gateways] in its config
            return cls(0, {}, Difference("gateways", is_harmful=True))
        differs = message["differs"]
        return cls(
            message["sessions"],
            dict(zip(message["reached"], message["reached_s"], strict=True)),
            Difference(differs["key"], differs["is_harmful"]) if differs else None,
            message["is_leaving"],
            frozenset(message["silent"]),
        )


def question(name: str, digests: Digests, *, in_full: bool, hand_over: str | None) -> Message:
    """Return the poll message of the standby `name`.

    `in_full` includes all digests, so that the active gateway can find the key that differs.
    `hand_over` requests a handover, and gives its condition.
    """
    asked: Message = {"from": name, "digest": digests.sum}
    if digests.passwords is not None:
        asked["passwords"] = digests.sum_of_passwords
    if in_full:
        asked["digests"] = {"disks": digests.disks, "others": digests.others}
        asked["password_digests"] = digests.passwords
    if hand_over is not None:
        asked["hand_over"] = hand_over
    return asked


def difference(asked: Mapping[str, Any], own: Digests) -> Difference | None:
    """Compare the digests in a standby's poll with this gateway's `own`."""
    passwords = asked.get("passwords")
    knows_passwords = None not in (passwords, own.passwords)
    if asked["digest"] == own.sum and not (knows_passwords and passwords != own.sum_of_passwords):
        return None
    if (theirs := asked.get("digests")) is None:
        return UNKNOWN
    return own.difference(Digests(theirs["disks"], theirs["others"], asked["password_digests"]))
