"""An asyncio iSCSI initiator for scripts. It is a public API and works with any target.

::

    from pyiscsi_target.client import Portal, Reservations, ReservationType, Session

    async with Session.connect(Portal("127.0.0.1"), "iqn.2026-11.lab.example:cluster") as session:
        await session.ready(0)  # clears the unit attentions of a new session
        await session.write(0, 100, bytes(4096), fua=True)
        reservations = Reservations(session, 0)
        await reservations.register(0x1)
        await reservations.reserve(0x1, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)

A session has one connection, at error recovery level 0. The client retries nothing and hides no
unit attention, so tests and the validator see exactly what the target returns.
"""

from ..iscsi.chap import Credentials
from ..iscsi.constants import AsyncEvent, TaskManagement, TaskManagementResponse
from ..iscsi.initiator.events import AsyncMessageReceived
from ..iscsi.keys import Limits, Parameters
from ..scsi.reservations import ReservationType
from ..scsi.task import Status, TaskAttribute
from .address import Portal, TargetAddress, TargetUrl, parse_url
from .answers import Capacity
from .chap_file import read_chap_file
from .command import Command
from .discovery import DiscoveredTarget, discover
from .errors import (
    BadAnswer,
    ClientError,
    CommandFailed,
    ConnectionLost,
    LoginRefused,
    ProtocolViolated,
    RequestRejected,
    TaskAborted,
    TimedOut,
)
from .initiator import Initiator
from .reservations import HeldReservation, Registration, ReservationCapabilities, Reservations
from .result import Result
from .sense import Sense
from .session import Session

__all__ = [
    "AsyncEvent",
    "AsyncMessageReceived",
    "BadAnswer",
    "Capacity",
    "ClientError",
    "Command",
    "CommandFailed",
    "ConnectionLost",
    "Credentials",
    "DiscoveredTarget",
    "HeldReservation",
    "Initiator",
    "Limits",
    "LoginRefused",
    "Parameters",
    "Portal",
    "ProtocolViolated",
    "Registration",
    "RequestRejected",
    "ReservationCapabilities",
    "ReservationType",
    "Reservations",
    "Result",
    "Sense",
    "Session",
    "Status",
    "TargetAddress",
    "TargetUrl",
    "TaskAborted",
    "TaskAttribute",
    "TaskManagement",
    "TaskManagementResponse",
    "TimedOut",
    "discover",
    "parse_url",
    "read_chap_file",
]
