"""Decodes the records of `server.tracing` for the status report and for traces."""

from ...client.sense import Sense
from ...log import Field, iso_time
from ...scsi.commands.names import fields_of, name_of, without_padding
from ...scsi.target_device import lun_number
from ...scsi.task import Status
from ...server.tracing.failures import Row
from ...server.tracing.records import CommandRecord, Kind, PduRecord, Record, in_words
from ..control import Json
from ..control.schema import FailedCommandReport, RejectedPduReport

NO_RESPONSE = "NO RESPONSE"  # in place of the status of an aborted command
_LATENCY_DIGITS = 6


def describe_failed_command(row: Row[CommandRecord]) -> FailedCommandReport:
    record = row.last
    return {
        "initiator": str(record.source.initiator),
        "target": str(record.source.target),
        "lun": _number_of(record.lun),
        "disk": record.disk,
        "command": name_of(record.cdb),
        "details": {**fields_of(record.cdb, record.parameters)},
        "cdb": without_padding(record.cdb).hex(),
        "status": _status_of(record),
        "sense": _sense_of(record),
        "count": row.count,
        "first_time": iso_time(row.first_time_s),
        "last_time": iso_time(record.time_s),
    }


def describe_rejected_pdu(row: Row[PduRecord]) -> RejectedPduReport:
    record = row.last
    detail = record.details.get("reason")
    return {
        "initiator": str(record.source.initiator),
        "target": record.source.target,
        "pdu": record.request,
        "reason": str(record.result),
        "detail": None if detail is None else str(detail),
        "count": row.count,
        "first_time": iso_time(row.first_time_s),
        "last_time": iso_time(record.time_s),
    }


def describe_record(record: Record) -> Json:
    """Return a line of `trace --json`. The keys are the same for all kinds of record."""
    latency_s = record.latency_s
    if isinstance(record, CommandRecord):
        kind, words = Kind.COMMAND, _describe_command(record)
    else:
        kind, words = record.kind, _describe_pdu(record)
    return {
        "time": iso_time(record.time_s),
        "kind": kind,
        "initiator": record.source.initiator,
        "validator": record.source.is_validator,
        "address": record.source.address,
        "target": record.source.target,
        "lun": _number_of(record.lun),
        "disk": record.disk,
        "tag": record.tag,
        **words,
        "latency_s": None if latency_s is None else round(latency_s, _LATENCY_DIGITS),
    }


def _describe_command(record: CommandRecord) -> Json:
    details: dict[str, Field] = {**fields_of(record.cdb, record.parameters)}
    if record.expected_length:
        details["expected_bytes"] = record.expected_length
    if record.data_in_length:
        details["returned_bytes"] = record.data_in_length
    if record.is_faulted:
        details["injected_fault"] = True
    if _number_of(record.lun) is None:
        details["lun_field"] = f"{record.lun:#018x}"
    return {
        "request": name_of(record.cdb),
        "details": details,
        "cdb": without_padding(record.cdb).hex(),
        "result": _status_of(record),
        "sense": _sense_of(record),
    }


def _describe_pdu(record: PduRecord) -> Json:
    return {
        "request": record.request,
        "details": record.details,
        "cdb": None,
        "result": record.result,
        "sense": None,
    }


def _number_of(lun: int | None) -> int | None:
    """Return the number in the LUN field of a PDU, or None if it is not a single level LUN."""
    if lun is None or (number := lun_number(lun)) < 0:
        return None
    return number


def _status_of(record: CommandRecord) -> str:
    return NO_RESPONSE if record.status is None else in_words(Status, record.status)


def _sense_of(record: CommandRecord) -> str | None:
    sense = Sense.decode(record.sense)
    if sense is None:
        return None
    if (field := sense.field) is None:
        return str(sense)
    position = f"byte {field.byte}"
    if field.bit is not None:
        position += f", bit {field.bit}"
    return f"{sense} ({position})"
