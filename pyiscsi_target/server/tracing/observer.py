"""Turns what the engine of one connection reports into records, for the tables and the traces.

A request and its response make one record, at the time of the response. While the connection is
traced, the observer remembers each request by its task tag until then.
"""

from collections.abc import Iterable
from dataclasses import asdict
from time import perf_counter, time
from typing import NamedTuple, Protocol

from ...iscsi.constants import (
    OPCODE_MASK,
    AsyncEvent,
    LoginStatus,
    LogoutReason,
    LogoutResponseCode,
    Opcode,
    RejectReason,
    TaskManagement,
    TaskManagementResponse,
)
from ...iscsi.pdu import (
    AsyncMessage,
    LogoutRequest,
    LogoutResponse,
    TargetPdu,
    TaskManagementRequest,
    TaskManagementResult,
    TextResponse,
)
from ...iscsi.target.data_out import Command
from ...iscsi.target.login import NO_TARGET, LoginResult
from ...iscsi.target.observer import Observer
from ...iscsi.text import ProtocolError
from ...log import Field, never_raises
from ...scsi.logical_unit import MappedNexus
from ...scsi.target_device import unit_at
from ...storage.base import Buffer
from ..close_reason import CloseReason
from ..portal import Peer
from .failures import Failures
from .records import (
    CommandRecord,
    Kind,
    PduRecord,
    Record,
    Source,
    has_failed,
    in_words,
    is_routine,
)

# Limits the remembered requests, because those that get no response would otherwise accumulate.
REQUESTS_MAX = 4096
_PERSISTENT_RESERVE_OUT = 0x5F
_RESERVATION_PARAMETERS_LENGTH = 24  # the keys and the flags
_CDB_OFFSET = 32  # in the header of a SCSI Command
_TAG = slice(16, 20)  # in every header
_FUNCTION_MASK = 0x7F  # of task management and logout requests
_WITHOUT_LUN = {
    TaskManagement.TARGET_WARM_RESET,
    TaskManagement.TARGET_COLD_RESET,
    TaskManagement.TASK_REASSIGN,
    TaskManagement.I_T_NEXUS_RESET,
}
_WITH_REFERENCED_TAG = {TaskManagement.ABORT_TASK, TaskManagement.QUERY_TASK}


class Trace(Protocol):
    """A client's trace, as a connection sees it."""

    shows_routine: bool  # whether the trace includes successful reads and writes
    disks: frozenset[str]  # the disks to trace; empty for all

    def selects(self, source: Source) -> bool:
        """Return whether the trace covers this connection."""
        ...

    def add(self, record: Record) -> None:
        """Queue a record, or count it as dropped. Does not wait."""
        ...


class _Request(NamedTuple):
    received_s: float
    header: bytes
    parameters: bytes  # the start of the parameter list of a PERSISTENT RESERVE OUT


class ConnectionObserver(Observer):
    """The observer of one connection. `all_traces` is the server's list, which may change."""

    __slots__ = (
        "_all_traces",
        "_failures",
        "_opened_s",
        "_peer",
        "_requests",
        "_shows_routine",
        "_source",
        "_traces",
        "_violation",
        "_why_no_targets",
        "nexus",
    )

    def __init__(self, peer: Peer, failures: Failures, all_traces: Iterable[Trace]) -> None:
        self._peer = peer
        self._failures = failures
        self._all_traces = all_traces
        self._opened_s = perf_counter()
        self._source = Source(str(peer))
        self._requests: dict[int, _Request] = {}  # by task tag, oldest first
        self._violation: str | None = None
        # Why a discovery found no targets. This is kept until the response has been recorded.
        self._why_no_targets: str | None = None
        self.nexus: MappedNexus | None = None  # only in a normal session
        self.select_traces()

    def select_traces(self) -> None:
        """Find the traces that cover this connection."""
        self._traces = [trace for trace in self._all_traces if trace.selects(self._source)]
        self._shows_routine = any(trace.shows_routine for trace in self._traces)
        if not self._traces:
            self._requests.clear()

    @property
    def is_tracing(self) -> bool:
        return bool(self._traces)

    def _publish(self, record: Record) -> None:
        for trace in self._traces:
            if not trace.disks or not trace.disks.isdisjoint(self._disks_of(record)):
                trace.add(record)

    def _disks_of(self, record: Record) -> list[str | None]:
        """Return the disks that a record concerns: the disk at its LUN, or all of the session's."""
        if record.lun is not None or self.nexus is None:
            return [record.disk]
        return [unit.name for unit in self.nexus.luns.values()]

    def _disk_at(self, lun: int) -> str | None:
        unit = unit_at(self.nexus, lun) if self.nexus is not None else None
        return unit.name if unit is not None else None

    def _new_record(self, kind: Kind, request: str, result: str | None) -> PduRecord:
        return PduRecord(self._source, time(), kind, request, result)

    # Login and disconnection

    @never_raises
    def login_accepted(self, login_result: LoginResult) -> None:
        self._source = Source(
            self._source.address,
            login_result.initiator_name,
            login_result.initiator_alias,
            login_result.options.name,
            self._peer.is_validator,
        )
        self.select_traces()
        if not self._traces:
            return
        details: dict[str, Field] = {
            "isid": login_result.isid.hex(),
            "cid": login_result.cid,
            "chap": login_result.chap_user is not None,
            **asdict(login_result.parameters),
        }
        self._publish_login(LoginStatus.SUCCESS, details)

    @never_raises
    def login_denied(self, initiator_name: str, target_name: str, error: ProtocolError) -> None:
        self._identify(initiator_name, target_name)
        self._publish_login(error.status, {"reason": str(error)})

    def _publish_login(self, status: LoginStatus, details: dict[str, Field]) -> None:
        record = self._new_record(Kind.LOGIN, "LOGIN", in_words(LoginStatus, status))
        record.latency_s = perf_counter() - self._opened_s
        record.details = details
        self._publish(record)

    def _identify(self, initiator_name: str, target_name: str) -> None:
        """Label this connection's records with the names from a login that has not succeeded."""
        target = None if target_name in ("", NO_TARGET) else target_name
        self._source = Source(
            self._source.address,
            initiator_name or None,
            target=target,
            is_validator=self._peer.is_validator,
        )
        self.select_traces()

    def protocol_violated(self, error: ProtocolError) -> None:
        self._violation = f"protocol error: {error}"

    @never_raises
    def closed(self, reason: CloseReason | str, initiator_name: str, target_name: str) -> None:
        """Report the end of the connection, unless a logout or a denied login has explained it."""
        if self._source.initiator is None:
            self._identify(initiator_name, target_name)
        if self._violation is not None or reason is not CloseReason.DONE:
            record = self._new_record(Kind.DISCONNECT, "DISCONNECT", None)
            record.details["reason"] = self._violation or str(reason)
            self._publish(record)
        self.nexus = None
        self._traces = []
        self._requests.clear()

    # Requests and responses

    @never_raises
    def request_received(self, header: bytes, data: memoryview | None) -> None:
        parameters = b""
        if data and header[_CDB_OFFSET] == _PERSISTENT_RESERVE_OUT:
            parameters = bytes(data[:_RESERVATION_PARAMETERS_LENGTH])
        requests = self._requests
        requests[int.from_bytes(header[_TAG], "big")] = _Request(perf_counter(), header, parameters)
        if len(requests) > REQUESTS_MAX:
            del requests[next(iter(requests))]

    @never_raises
    def command_ended(
        self, command: Command, status: int | None, sense: bytes = b"", data_in_length: int = 0
    ) -> None:
        request = self._requests.pop(command.itt, None)
        if not self._shows_routine and is_routine(command.cdb, status):
            return
        record = CommandRecord(
            self._source,
            time(),
            None if request is None else perf_counter() - request.received_s,
            command.itt,
            command.lun,
            self._disk_at(command.lun),
            command.cdb,
            command.expected_length,
            _reservation_parameters(command, request),
            status,
            sense,
            data_in_length,
            self.nexus is not None and command.itt in self.nexus.faulted_tags,
        )
        if has_failed(status) and not self._source.is_validator:
            self._failures.add_command(record)
        self._publish(record)

    @never_raises
    def pdu_rejected(self, reason: RejectReason, header: bytes, detail: str | None) -> None:
        # Record only the opcode. After a wrong length from the initiator, the rest of this "header"
        # may be disk data.
        name = in_words(Opcode, header[0] & OPCODE_MASK)
        record = self._new_record(Kind.REJECT, name, in_words(RejectReason, reason))
        if detail is not None:
            record.details["reason"] = detail
        if not self._source.is_validator:
            self._failures.add_reject(record)
        self._publish(record)

    def no_targets_found(self, reason: str) -> None:
        self._why_no_targets = reason

    @never_raises
    def pdu_sent(self, pdu: TargetPdu, data: Buffer) -> None:
        if not self._traces:
            return
        if isinstance(pdu, AsyncMessage):
            event = in_words(AsyncEvent, pdu.event)
            self._publish(self._new_record(Kind.ASYNC_MESSAGE, "ASYNC MESSAGE", event))
        elif isinstance(pdu, TaskManagementResult | LogoutResponse | TextResponse):
            request = self._requests.pop(pdu.itt, None)
            if request is None:  # the request arrived before the trace began
                return
            record = self._describe_exchange(request.header, pdu, data)
            record.tag = pdu.itt
            record.latency_s = perf_counter() - request.received_s
            self._publish(record)

    def _describe_exchange(
        self,
        header: bytes,
        response: TaskManagementResult | LogoutResponse | TextResponse,
        data: Buffer,
    ) -> PduRecord:
        if isinstance(response, TaskManagementResult):
            return self._describe_task_management(TaskManagementRequest.unpack(header), response)
        if isinstance(response, LogoutResponse):
            reason = in_words(LogoutReason, LogoutRequest.unpack(header).flags & _FUNCTION_MASK)
            result = in_words(LogoutResponseCode, response.response)
            return self._new_record(Kind.LOGOUT, f"LOGOUT, {reason}", result)
        record = self._new_record(Kind.TEXT, "TEXT", "TEXT RESPONSE")
        record.details["targets"] = bytes(data).count(b"TargetName=")
        if self._why_no_targets is not None:
            record.details["reason"] = self._why_no_targets
            self._why_no_targets = None
        return record

    def _describe_task_management(
        self, request: TaskManagementRequest, response: TaskManagementResult
    ) -> PduRecord:
        function = request.flags & _FUNCTION_MASK
        name = in_words(TaskManagement, function)
        result = in_words(TaskManagementResponse, response.response)
        record = self._new_record(Kind.TASK_MANAGEMENT, name, result)
        if function not in _WITHOUT_LUN:
            record.lun = request.lun
            record.disk = self._disk_at(request.lun)
        if function in _WITH_REFERENCED_TAG:
            record.details["referenced_tag"] = request.referenced_task_tag
        return record


def _reservation_parameters(command: Command, request: _Request | None) -> bytes:
    """Return the keys and flags of a PERSISTENT RESERVE OUT, or nothing if they are not known."""
    if command.cdb[0] != _PERSISTENT_RESERVE_OUT:
        return b""
    if command.transfer is None:
        # The data came with the command, and the receive buffer has been reused since then.
        return b"" if request is None else request.parameters
    return b"".join(command.data)[:_RESERVATION_PARAMETERS_LENGTH]
