"""What a connection needs from the server. `connections` and `sessions` implement it."""

from typing import Any, Protocol

from ..iscsi.target.events import LoginFailed, LoginHeld
from ..iscsi.target.login import LoginResult
from ..iscsi.target.session import TargetSession
from ..scsi.logical_unit import MappedNexus
from ..scsi.target_device import TargetDevice
from .close_reason import CloseReason
from .limits.time_slices import TimeSlices
from .portal import Peer
from .tracing.monitor import Monitor


class OpenSession(Protocol):
    """A `sessions.Session`, as its connection sees it."""

    tsih: int
    protocol: TargetSession
    device: TargetDevice | None
    nexus: MappedNexus | None
    connections: dict[int, Any]  # by CID; this module must not import their class

    def remove(self, cid: int) -> None:
        """Remove a connection from a session that has others."""
        ...

    @property
    def log_fields(self) -> dict[str, str]: ...


class ConnectionOwner[C](Protocol):
    """The server, as a connection sees it. `C` is `Connection`, which cannot be imported here."""

    time_slices: TimeSlices
    monitor: Monitor

    def open_session(self, login_result: LoginResult, connection: C) -> OpenSession:
        """Open the session that a login has negotiated. Raises LoginError."""
        ...

    def login_held(self, event: LoginHeld, connection: C) -> None:
        """Find out which server has the target, and then call `continue_login`."""
        ...

    def login_refused(self, event: LoginFailed, peer: Peer) -> None: ...

    def session_closed(self, tsih: int, reason: CloseReason | str, *, nexus_lost: bool) -> None:
        """Abort the commands of a session whose last connection has closed. Some may still run."""
        ...

    def connection_closed(self, connection: C) -> None:
        """Called when a connection's socket has been closed."""
        ...

    def connection_ended(self, connection: C) -> None:
        """Called when the last command of a closed connection has ended."""
        ...

    def close_sessions(self, device: TargetDevice, reason: CloseReason) -> None:
        """Close all sessions of a target."""
        ...
