"""The result of a SCSI command."""

from dataclasses import dataclass
from typing import Self

from ..iscsi.initiator.events import CommandFinished
from ..scsi.task import Status
from .sense import Sense

_STATUSES = frozenset(Status)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a SCSI command.

    `status` is the SAM-6 status, `data` the data-in, and `raw_sense` the sense data, which `sense`
    decodes. `residual_bytes` is positive for an overflow (the target had more data than requested)
    and negative for an underflow. A nonzero `response` indicates a target failure, in which case
    `status` is undefined (RFC 7143 section 11.4.3).
    """

    status: int
    data: bytes = b""
    raw_sense: bytes = b""
    residual_bytes: int = 0
    response: int = 0

    @classmethod
    def of(cls, event: CommandFinished) -> Self:
        """Build a result from the initiator engine's `CommandFinished` event."""
        return cls(
            event.status,
            bytes(event.data),
            event.sense,
            event.residual_bytes,
            event.response,
        )

    @property
    def good(self) -> bool:
        """Whether the command succeeded."""
        return self.status == Status.GOOD and not self.response

    @property
    def sense(self) -> Sense | None:
        """The decoded sense data, or None if there is none."""
        return Sense.decode(self.raw_sense)

    def __str__(self) -> str:
        if self.response:
            return f"target failure, response {self.response:02X}h"
        name = (
            Status(self.status).name if self.status in _STATUSES else f"status {self.status:02X}h"
        )
        sense = self.sense
        return name.replace("_", " ") + (f", {sense}" if sense is not None else "")
