"""Task management requests and their responses (RFC 7143 sections 11.5 and 11.6).

The engine responds by itself where no SCSI task is involved, and reports all other requests to its
owner. `session_queue` has the additional rules for a session with several connections.
"""

from collections.abc import Callable
from functools import partial

from ..command_window import precedes
from ..constants import IMMEDIATE, TaskManagement, TaskManagementResponse
from ..pdu import TaskManagementRequest, TaskManagementResult
from .events import TaskManagementRequested
from .responses import ResponseWriter
from .session import TargetSession
from .session_queue import ABORTS_TASK_SETS

# The functions whose response needs a fence. A cold reset closes the connections instead.
_FENCED = ABORTS_TASK_SETS - {TaskManagement.TARGET_COLD_RESET}


class TaskManager:
    """The task management requests of one connection. Responses are queued on `writer`."""

    __slots__ = ("_cid", "_session", "_unanswered", "_writer")

    def __init__(self, session: TargetSession, cid: int, writer: ResponseWriter) -> None:
        self._session = session
        self._cid = cid
        self._writer = writer
        self._unanswered: set[int] = set()  # the task tags of requests without a response yet

    def receive(
        self, request: TaskManagementRequest, count_as_received: Callable[[int], None]
    ) -> TaskManagementRequested | None:
        """Respond to a request that is due, or return its event if the owner must perform it."""
        event = TaskManagementRequested(
            request.itt,
            request.flags & 0x7F,
            request.lun,
            request.referenced_task_tag,
            0 if request.opcode & IMMEDIATE else 1,
            self._session.covered_by(request),
        )
        if (response := self._rejection(event)) is not None:
            self.respond(event, response)
        elif event.function == TaskManagement.ABORT_TASK and self._is_in_transit(request):
            # The aborted command has not arrived. Later commands must not wait for its CmdSN.
            count_as_received(request.ref_cmd_sn)
            self.respond(event, TaskManagementResponse.FUNCTION_COMPLETE)
        else:
            self._unanswered.add(request.itt)
            return event
        return None

    def _rejection(self, event: TaskManagementRequested) -> TaskManagementResponse | None:
        """Return the response to a request that cannot be performed (section 11.6.1)."""
        function = event.function
        if function == TaskManagement.TASK_REASSIGN:
            return TaskManagementResponse.ALLEGIANCE_REASSIGNMENT_NOT_SUPPORTED
        if function >= TaskManagement.QUERY_TASK and self._session.parameters.protocol_level < 2:
            return TaskManagementResponse.NOT_SUPPORTED  # these functions need RFC 7144
        if function == TaskManagement.ABORT_TASK and event.referenced_task_tag in self._unanswered:
            return TaskManagementResponse.FUNCTION_REJECTED  # the tag belongs to no SCSI task
        return None

    def _is_in_transit(self, request: TaskManagementRequest) -> bool:
        """Return whether the command that a request refers to was sent, but has not arrived."""
        return (
            request.referenced_task_tag not in self._session.commands
            and precedes(request.ref_cmd_sn, request.cmd_sn)
            and self._session.window.accepts(request.ref_cmd_sn)
        )

    def respond(self, request: TaskManagementRequested, response: int) -> None:
        """Queue the response to a request, now or inside a response fence."""
        self._unanswered.discard(request.itt)
        self._writer.window.complete(request.credit)
        send = partial(self._send, request.itt, response)
        if (queue := self._session.queue) is not None:
            queue.overtaking.clear()
            self._writer.window.skip_aborted()  # so that the response reopens the window
        if queue is not None and request.function in _FENCED:
            queue.fence(self._cid, send)
        else:
            send()

    def _send(self, itt: int, response: int) -> None:
        stat_sn = self._writer.next_stat_sn()
        self._writer.queue(TaskManagementResult(response=response, itt=itt, stat_sn=stat_sn))
