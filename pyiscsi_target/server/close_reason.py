"""Why a connection was closed."""

import errno
from enum import StrEnum


class CloseReason(StrEnum):
    """The values are logged as the `reason` of the `connection_lost` event."""

    DONE = "done"  # after a logout, a denied login or a protocol error
    CLOSED_BY_INITIATOR = "closed by the initiator"
    RESET = "the connection was reset"
    REINSTATED = "reinstated"
    TIMED_OUT = "the connection timed out"
    UNREACHABLE = "the initiator is unreachable"
    PING_TIMEOUT = "no answer to a ping"
    RESPONSES_UNREAD = "the initiator does not read its responses"
    DATA_MISSING = "the initiator does not send the data of its commands"
    LOGIN_TIMEOUT = "login timeout"
    IDLE_DISCOVERY = "idle discovery session"
    TOO_MANY_CONNECTIONS = "too many connections"
    TARGET_COLD_RESET = "target cold reset"
    SHUTDOWN = "the server is stopping"
    INTERNAL_ERROR = "internal error"
    INJECTED_DROP = "dropped by fault injection"
    INJECTED_FREEZE = "frozen by fault injection"


# The reasons that indicate a failed network path. A plain close or reset does not, because many
# programs exit without a logout.
PATH_FAILURES = frozenset(
    {
        CloseReason.TIMED_OUT,
        CloseReason.UNREACHABLE,
        CloseReason.PING_TIMEOUT,
        CloseReason.RESPONSES_UNREAD,
        CloseReason.DATA_MISSING,
    }
)
# The reasons after which the initiator will read nothing more. Such a connection is reset, because
# a socket that is closed normally lingers for minutes while its data is unacknowledged. Meanwhile
# it swallows the packets of a virtual machine that resumes, which then does not log in again.
ABANDONED = PATH_FAILURES | {CloseReason.REINSTATED}
_BY_ERRNO = {
    errno.ECONNRESET: CloseReason.RESET,
    errno.ETIMEDOUT: CloseReason.TIMED_OUT,
    errno.EHOSTUNREACH: CloseReason.UNREACHABLE,
}


def reason_for(error: OSError) -> CloseReason | str:
    """Return the close reason for a socket error."""
    return _BY_ERRNO.get(error.errno or 0) or f"connection lost: {error.strerror or error}"
