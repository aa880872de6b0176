"""What a connection reports for diagnosis: its failures, and while it is traced, all requests."""

from ..constants import RejectReason
from ..pdu import TargetPdu
from ..text import ProtocolError
from .data_out import Command
from .login import LoginResult


class Observer:
    """Receives the reports of one connection. This base class ignores them.

    Its methods run in the middle of the engine's work, so they must not call the engine or raise.
    """

    __slots__ = ()

    @property
    def is_tracing(self) -> bool:
        """Whether to report requests and successful commands. See `update_tracing`."""
        return False

    def login_accepted(self, login_result: LoginResult) -> None:
        """The final Login Response has been queued."""

    def login_denied(self, initiator_name: str, target_name: str, error: ProtocolError) -> None:
        """The login has failed, or was redirected. The names are empty if they are not known."""

    def request_received(self, header: bytes, data: memoryview | None) -> None:
        """A SCSI, task management, text or logout request has arrived. Only while tracing."""

    def command_ended(
        self, command: Command, status: int | None, sense: bytes = b"", data_in_length: int = 0
    ) -> None:
        """A command has been responded to, or was aborted if `status` is None.

        GOOD is reported only while tracing.
        """

    def pdu_sent(self, pdu: TargetPdu, data: bytes | bytearray | memoryview) -> None:
        """A PDU has been queued that is neither part of a SCSI command nor a Reject."""

    def no_targets_found(self, reason: str) -> None:
        """The next Text Response will list no targets for SendTargets. Only while tracing."""

    def pdu_rejected(self, reason: RejectReason, header: bytes, detail: str | None) -> None:
        """A Reject has been queued for the PDU with this header."""

    def protocol_violated(self, error: ProtocolError) -> None:
        """The connection is about to be closed because of this error."""
