"""REPORT SUPPORTED OPERATION CODES and REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS (SPC-5).

The list of operation codes is generated from the command table rows that the disk supports.
"""

from collections.abc import Mapping
from functools import cache

from construct import BitsInteger, BitStruct, Byte, Const, Flag, Int16ub, Int32ub, Padding, Struct

from ..logical_unit import LogicalUnit
from ..sense import invalid_cdb_field
from ..task import Result, Task
from .row import SERVICE_ACTIONS, CommandRow

Commands = Mapping[tuple[int, int], CommandRow]  # by operation code and service action (0: none)

RCTD = 0x80
REPD = 0x80

# REPORTING OPTIONS field
REPORT_ALL = 0
REPORT_OPCODE = 1
REPORT_SERVICE_ACTION = 2
REPORT_EITHER = 3

# SUPPORT field
NOT_SUPPORTED = 1
SUPPORTED_AS_STANDARD = 3

# SPC-5, Command timeouts descriptor
TIMEOUTS_DESCRIPTOR = Struct(
    "length" / Const(0x0A, Int16ub),
    Padding(1),
    "command_specific" / Const(0, Byte),
    "nominal_processing_timeout_s" / Int32ub,
    "recommended_timeout_s" / Int32ub,
)

# SPC-5, All_commands parameter data format
COMMAND_DESCRIPTOR = Struct(
    "opcode" / Byte,
    Padding(1),
    "service_action" / Int16ub,
    Padding(1),
    "flags" / BitStruct(Padding(6), "ctdp" / Flag, "servactv" / Flag),
    "cdb_length" / Int16ub,
)

# SPC-5, One_command parameter data format
ONE_COMMAND = Struct(
    Padding(1),
    "flags" / BitStruct("ctdp" / Flag, Padding(4), "support" / BitsInteger(3)),
    "cdb_size" / Int16ub,
)

# Parameter data of REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS: ABORT TASK, ABORT TASK SET, CLEAR
# TASK SET, LOGICAL UNIT RESET and QUERY TASK; QUERY ASYNCHRONOUS EVENT, QUERY TASK SET and I_T
# NEXUS RESET. No ACA, so no CLEAR ACA.
_FUNCTIONS = bytes((0b1101_1000, 0b0000_0111))
# The additional length of the extended format. Its bytes are all zero, so it reports no timeouts
# (TMFTMOV=0), because a task management function takes as long as the tasks that it aborts.
_EXTENDED_LENGTH = 0x0C


def has_service_actions(commands: Commands, opcode: int) -> bool:
    """Whether the disk supports this operation code and it has service actions."""
    return opcode in SERVICE_ACTIONS and any(known == opcode for known, _ in commands)


def _timeouts(command: CommandRow) -> bytes:
    """The command timeouts descriptor. No command has a nominal processing time."""
    descriptor: bytes = TIMEOUTS_DESCRIPTOR.build(
        {"nominal_processing_timeout_s": 0, "recommended_timeout_s": command.timeout_s}
    )
    return descriptor


def _command_descriptor(command: CommandRow, with_timeouts: bool) -> bytes:
    descriptor: bytes = COMMAND_DESCRIPTOR.build(
        {
            "opcode": command.opcode,
            "service_action": command.service_action or 0,
            "flags": {"ctdp": with_timeouts, "servactv": command.service_action is not None},
            "cdb_length": len(command.usage),
        }
    )
    return descriptor + (_timeouts(command) if with_timeouts else b"")


@cache  # encoding takes milliseconds, and there are only a few distinct command sets
def _all_commands(commands: tuple[CommandRow, ...], with_timeouts: bool) -> bytes:
    descriptors = b"".join(_command_descriptor(command, with_timeouts) for command in commands)
    return len(descriptors).to_bytes(4, "big") + descriptors


def _find(commands: Commands, options: int, opcode: int, service_action: int) -> CommandRow | None:
    """Return the command that the CDB asks about, None if it is not supported.

    Raises ScsiError if the reporting option is invalid for the operation code.
    """
    if options == REPORT_OPCODE:
        if has_service_actions(commands, opcode):
            raise invalid_cdb_field(2, 2)
        service_action = 0  # the field is ignored
    elif options == REPORT_SERVICE_ACTION and opcode not in SERVICE_ACTIONS:
        if (opcode, 0) in commands:
            raise invalid_cdb_field(2, 2)
        return None
    return commands.get((opcode, service_action))


def _one_command(command: CommandRow | None, with_timeouts: bool) -> bytes:
    supported = command is not None
    usage = command.usage if command is not None else b""
    head: bytes = ONE_COMMAND.build(
        {
            "flags": {
                "ctdp": with_timeouts and supported,
                "support": SUPPORTED_AS_STANDARD if supported else NOT_SUPPORTED,
            },
            "cdb_size": len(usage),
        }
    )
    timeouts = _timeouts(command) if command is not None and with_timeouts else b""
    return head + usage + timeouts


def report_supported_opcodes(commands: Commands, task: Task) -> Result:
    """REPORT SUPPORTED OPERATION CODES (SPC-5). Raises ScsiError."""
    cdb = task.cdb
    with_timeouts = bool(cdb[2] & RCTD)
    options = cdb[2] & 0x07
    if options > REPORT_EITHER:
        raise invalid_cdb_field(2, 2)
    if options == REPORT_ALL:
        data = _all_commands(tuple(commands.values()), with_timeouts)
    else:
        command = _find(commands, options, cdb[3], cdb[4] << 8 | cdb[5])
        data = _one_command(command, with_timeouts)
    return Result(data=data[: int.from_bytes(cdb[6:10], "big")])


def report_supported_tmfs(lu: LogicalUnit, task: Task) -> Result:
    """REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS (SPC-5), basic or extended format."""
    cdb = task.cdb
    additional = _EXTENDED_LENGTH if cdb[2] & REPD else 0
    data = _FUNCTIONS + bytes((0, additional)) + bytes(additional)
    return Result(data=data[: int.from_bytes(cdb[6:10], "big")])
