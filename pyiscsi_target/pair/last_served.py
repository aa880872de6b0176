"""The LUN mapping that was last served, stored in Ceph next to the owner of the disks.

A gateway that starts while the other is down uses it to check that its own mapping is the same.
"""

from dataclasses import asdict, dataclass
from typing import Self

from ..state.owned_object import ObjectReader, OwnedObject
from ..state.store import DamagedState, StateError

_DOCUMENT = "gateway"  # the record's name in the state object


@dataclass(frozen=True, slots=True)
class LastServed:
    """The record left by the last active gateway."""

    gateway: str  # its name
    disks: dict[str, str]  # digests of the config keys that determine the disk behind a LUN
    key: str  # the HMAC key for the digests of CHAP secrets

    @classmethod
    def load(cls, shared: ObjectReader) -> Self | None:
        """Return the record, or None if no gateway has stored one. Raises StateError."""
        try:
            stored = shared.load(_DOCUMENT)
        except DamagedState:  # the next active gateway rewrites a damaged record
            return None
        if stored is None:
            return None
        try:
            return cls(str(stored["gateway"]), dict(stored["disks"]), str(stored["key"]))
        except (KeyError, TypeError, ValueError) as error:
            raise StateError(f"{shared.where}: {_DOCUMENT!r} is invalid: {error!r}") from error

    def save(self, shared: OwnedObject) -> None:
        """Store the record. Raises StateError."""
        shared.save(_DOCUMENT, asdict(self))
