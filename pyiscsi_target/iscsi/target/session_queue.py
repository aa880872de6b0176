"""The order of requests and responses in a session with several connections (RFC 7143 4.2.2).

With one connection, TCP keeps both in order. With several, a request can overtake another, and so
can a response. The connections therefore put their requests into the session's queue, and the
owner takes them out in order, each for the connection that it came on.

A task management request that aborts a set of tasks needs four more steps (section 4.2.3.3):

1. It waits until all lower CmdSNs have arrived, so that it covers the commands that it overtook.
2. After the abort, the other connections are pinged. Their replies prove that the initiator has
   all earlier responses.
3. The response is sent, followed by a ping.
4. Its reply ends the *response fence* (section 4.2.2.3.3). No command starts during the fence, so
   no later response for the logical unit can overtake this one.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol

from ..command_window import CommandWindow
from ..constants import TaskManagement
from ..pdu import LogoutRequest, NopOut, TaskManagementRequest, TextRequest
from .data_out import Command

ABORTS_TASK_SETS = frozenset(
    {
        TaskManagement.ABORT_TASK_SET,
        TaskManagement.CLEAR_TASK_SET,
        TaskManagement.LOGICAL_UNIT_RESET,
        TaskManagement.TARGET_WARM_RESET,
        TaskManagement.TARGET_COLD_RESET,
        TaskManagement.I_T_NEXUS_RESET,
    }
)


class Request(NamedTuple):
    """A request other than a SCSI command, copied out of the receive buffer."""

    cid: int  # the ID of the connection that the request came on
    pdu: TaskManagementRequest | NopOut | TextRequest | LogoutRequest
    header: bytes = b""
    data: bytes = b""


class Pingable(Protocol):
    """A connection of the session."""

    def ping(self, *, again: bool = False) -> bool: ...


class SessionQueue:
    """The requests of all connections that have not been delivered, and the response fence."""

    __slots__ = ("_connections", "_fenced", "_window", "immediate", "overtaking", "unconfirmed")

    def __init__(self, window: CommandWindow, connections: Mapping[int, Pingable]) -> None:
        self._window = window  # holds the requests that are not immediate
        self._connections = connections  # by CID
        self.immediate: deque[Command | Request] = deque()
        self.unconfirmed: set[int] = set()  # the CIDs whose replies the fence is waiting for
        # The CID of the response that the fence holds back, and the function that sends it.
        self._fenced: tuple[int, Callable[[], None]] | None = None
        # The commands that were sent after the current task management request, but overtook it
        self.overtaking: set[Command] = set()

    def take(self, *, in_order: bool) -> Command | Request | None:
        """Remove and return the next request, if any is due.

        Unless `in_order` is set, return only immediate requests, because they may abort the
        commands that block the others.
        """
        if self.unconfirmed:
            return None
        if self.immediate and not self.has_gap_before(self.immediate[0]):
            return self.immediate.popleft()
        self._window.skip_aborted()
        due = self._window.take() if in_order else None
        assert due is None or isinstance(due, Command | Request)
        return due

    def has_gap_before(self, request: Command | Request) -> bool:
        """Return whether an immediate request must wait for a lower CmdSN."""
        return isinstance(request, Request) and self._window.has_gap_before(request.pdu.cmd_sn)

    def fence(self, cid: int, respond: Callable[[], None]) -> None:
        """Call `respond`, which queues a response on connection `cid`, inside a response fence."""
        self._fenced = cid, respond
        self._ping(*(other for other in self._connections if other != cid))
        self.confirm(cid)

    def confirm(self, cid: int) -> None:
        """Record a ping's reply: the initiator has received all earlier PDUs on this connection."""
        self.unconfirmed.discard(cid)
        if self._fenced is not None and not self.unconfirmed:
            (cid, respond), self._fenced = self._fenced, None
            respond()
            if len(self._connections) > 1:
                self._ping(cid)

    def _ping(self, *cids: int) -> None:
        self.unconfirmed.update(cids)
        for cid in cids:
            self._connections[cid].ping(again=True)

    def remove(self, cid: int) -> None:
        """Forget a connection that has left the session."""
        self.immediate = deque(request for request in self.immediate if request.cid != cid)
        if self._fenced is not None and self._fenced[0] == cid:
            self._fenced = None
        self.confirm(cid)
