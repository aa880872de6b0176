"""The keys of `limits` in a target."""

from typing import Annotated

from pydantic import Field, ValidationInfo, field_validator

from ...iscsi.keys import LONGEST
from ...iscsi.keys import Limits as EngineLimits
from ..values import format_size
from .display import Display, Group, Unit
from .fields import Restored, Size
from .section import Section

_OFFERED = EngineLimits()


class TargetLimits(Section):
    """[targets."NAME".limits]: the parameters offered at login (RFC 7143 section 13)."""

    max_recv_data_segment_length: Annotated[
        Restored[Size],
        Display(
            "Maximum data segment", Group.TRANSFERS, "The most data in one received PDU.", Unit.SIZE
        ),
    ] = Field(
        default=_OFFERED.max_recv_data_segment_length,
        description="Largest data segment of a PDU that the target accepts.",
    )
    max_burst_length: Annotated[
        Restored[Size],
        Display("Maximum burst", Group.TRANSFERS, "The most data in one sequence.", Unit.SIZE),
    ] = Field(
        default=_OFFERED.max_burst_length,
        description="Maximum data in one Data-In sequence, or requested by one R2T.",
    )
    first_burst_length: Annotated[
        Restored[Size],
        Display(
            "First burst", Group.TRANSFERS, "The most unsolicited data per command.", Unit.SIZE
        ),
    ] = Field(
        default=_OFFERED.first_burst_length,
        description="Maximum unsolicited data that an initiator may send with a command.",
    )
    max_outstanding_r2t: Annotated[
        Restored[int],
        Display("Outstanding R2Ts", Group.TRANSFERS, "Concurrent requests for a command's data."),
    ] = Field(
        default=_OFFERED.max_outstanding_r2t,
        ge=1,
        le=65535,
        description="Maximum number of outstanding R2Ts (requests for data) per command.",
    )
    initial_r2t: Annotated[
        Restored[bool],
        Display("Initial R2T", Group.TRANSFERS, "Initiators wait until data is requested."),
    ] = Field(
        default=_OFFERED.initial_r2t,
        description="Require initiators to wait for an R2T before they send Data-Out PDUs.",
    )
    immediate_data: Annotated[
        Restored[bool],
        Display("Immediate data", Group.TRANSFERS, "A write command may carry its data."),
    ] = Field(
        default=_OFFERED.immediate_data,
        description="Allow initiators to send write data in the command PDU.",
    )
    max_sessions: Annotated[
        Restored[int], Display("Session limit", Group.SESSIONS, "For all initiators together.")
    ] = Field(
        default=256,
        ge=1,
        le=65535,
        description="Maximum number of sessions on this target. Unless it is set explicitly, one"
        " initiator can use at most half of them.",
    )
    queue_depth: Annotated[
        Restored[int], Display("Queue depth", Group.SESSIONS, "Outstanding commands per session.")
    ] = Field(
        default=128,
        ge=1,
        le=4096,
        description="Maximum number of outstanding commands per session.",
    )

    @field_validator("max_recv_data_segment_length", "max_burst_length", "first_burst_length")
    @classmethod
    def _in_range(cls, length: int, info: ValidationInfo) -> int:
        if not 512 <= length <= LONGEST:
            raise ValueError(f"is out of range; use 512 to {LONGEST} bytes")
        longest = info.data.get("max_burst_length", length)
        if info.field_name == "first_burst_length" and length > longest:
            raise ValueError(
                f"is larger than max_burst_length; use at most '{format_size(longest)}'"
            )
        return length
