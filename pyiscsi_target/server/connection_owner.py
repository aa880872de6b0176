"""What a connection needs of the server. `connections` is the implementation."""

from typing import Protocol, TypeVar

from ..iscsi.target.events import LoginFailed, LoginHeld
from ..iscsi.target.login import LoginResult
from ..scsi.target_device import TargetDevice
from .limits.time_slices import TimeSlices
from .portal import Peer
from .sessions import Session
from .transport.busy_poll import Polling

_C = TypeVar("_C", contravariant=True)  # the connection, which this module must not import


class ConnectionOwner(Protocol[_C]):
    """What a connection needs of the server."""

    turns: TimeSlices
    polling: Polling | None  # None: off

    def open_session(self, agreement: LoginResult, connection: _C) -> Session:
        """Open the session that a login agreed on. Raises LoginError."""
        ...

    def login_held(self, event: LoginHeld, connection: _C) -> None:
        """Find out which server has the target, and then call `continue_login`."""
        ...

    def login_refused(self, event: LoginFailed, peer: Peer) -> None: ...

    def session_closed(self, session: Session, reason: str, *, nexus_lost: bool) -> None:
        """The connection is closed; commands of the session may still be running."""
        ...

    def connection_closed(self, connection: _C) -> None:
        """Its socket is closed."""
        ...

    def connection_ended(self, connection: _C) -> None:
        """Nothing of the connection runs any more."""
        ...

    def close_sessions(self, device: TargetDevice, reason: str) -> None:
        """Close all sessions of a target."""
        ...
