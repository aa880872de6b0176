"""A row of the command table, which describes one SCSI command."""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from ..logical_unit import LogicalUnit
from ..reservations import Access
from ..task import Outcome, Task
from .read_write import decode_extent

# Operation codes whose byte 1 holds a service action (SPC-5 clause 4.2.5.1)
SERVICE_ACTIONS = frozenset({0x5E, 0x5F, 0x83, 0x84, 0x9E, 0xA3})
SERVICE_ACTION_MASK = 0x1F

# Bits 7 to 5 of byte 1 held the LUN in SCSI-2. Linux and FreeBSD still put it there until they have
# seen INQUIRY data, so a command that reserves these bits ignores them. In the commands with
# RDPROTECT, WRPROTECT, VRPROTECT or ORPROTECT (SBC-4) they are a field.
OLD_LUN_BITS = 0xE0
WITH_PROTECTION_FIELD = frozenset(bytes.fromhex("28 2A 2E 2F 41 88 89 8A 8B 8E 8F 93 A8 AA AE AF"))

# The flags of a command's row
BEFORE_ATTENTION = 0x01  # the command runs even if a unit attention is pending
WHILE_LOST = 0x02  # the command runs even if persistent reservation information is lost
WITHOUT_MEDIUM = 0x04  # the command runs even if the medium is ejected or unavailable
ANY_TIME = BEFORE_ATTENTION | WHILE_LOST | WITHOUT_MEDIUM
EXACT_DATA_OUT = 0x08  # the initiator must announce exactly the data length in the CDB
IN_PARTS = 0x20  # a long command, which runs in parts (`TaskSet.part`)
THIN_ONLY = 0x10  # only thin disks (LBPME=1) support the command
COPY_ONLY = 0x40  # only disks with copy offload support the command
ODX_ONLY = 0x80  # only disks with ODX support the command

_OPERATIONS = {Access.READS: "read", Access.WRITES: "write"}

Handler = Callable[[LogicalUnit, Task], Outcome]
DataOutLength = Callable[[LogicalUnit, bytes], int]


@dataclass(frozen=True, slots=True)
class CommandRow:
    """One command.

    - `cdb`: the CDB usage data (SPC-5 clause 6.36.3) in hex: the operation code, then a one for
      each bit that the handler evaluates. A SERVICE ACTION field holds its value.
    - `access`: what the command does to the disk, and so which reservations forbid it
    - `never_conflicts`: whether a CDB is allowed under any reservation, whatever `access` says
    - `data_out`: returns the data-out length of a CDB; raises ScsiError if the CDB is invalid
    - `dirty_bytes`: returns the most dirty data that a task can leave, for which it needs room
      under the write-back limit; raises ScsiError if the CDB is invalid
    - `timeout_s`: the recommended timeout
    - `thin_bits`, `anchor_bits`: the bits of byte 1 that need LBPME=1 or ANC_SUP=1
    - `ignored`: reserved bits that are accepted anyway, in the same form as `cdb`
    """

    cdb: str
    name: str
    handler: Handler
    access: Access
    flags: int = 0
    data_out: DataOutLength | None = None
    dirty_bytes: Callable[[LogicalUnit, Task], int] = lambda lu, task: 0
    timeout_s: int = 30
    never_conflicts: Callable[[bytes], bool] | None = None
    thin_bits: int = 0
    anchor_bits: int = 0
    ignored: str = ""

    usage: bytes = field(init=False)
    length: int = field(init=False)
    opcode: int = field(init=False)
    service_action: int | None = field(init=False)
    writes: bool = field(init=False)
    operation: str = field(init=False)  # "read", "write" or "other", for statistics
    accesses_blocks: bool = field(init=False)
    forbidden: int = field(init=False)  # the bits that must be zero, as a big-endian integer

    def __post_init__(self) -> None:
        usage = bytes.fromhex(self.cdb)
        has_service_action = usage[0] in SERVICE_ACTIONS
        allowed = bytearray(usage)
        allowed[0] = 0xFF
        if has_service_action:
            allowed[1] |= SERVICE_ACTION_MASK
        if usage[0] not in WITH_PROTECTION_FIELD:
            allowed[1] |= OLD_LUN_BITS
        for index, bits in enumerate(bytes.fromhex(self.ignored)):
            allowed[index] |= bits
        derived = {
            "usage": usage,
            "length": len(usage),
            "opcode": usage[0],
            "service_action": usage[1] & SERVICE_ACTION_MASK if has_service_action else None,
            "writes": self.access is Access.WRITES,
            "operation": _OPERATIONS.get(self.access, "other"),
            "accesses_blocks": self.access in _OPERATIONS and not self.flags & WITHOUT_MEDIUM,
            "forbidden": int.from_bytes(allowed, "big") ^ ((1 << 8 * len(usage)) - 1),
        }
        for name, value in derived.items():
            object.__setattr__(self, name, value)

    @property
    def key(self) -> tuple[int, int]:
        """The operation code and the service action (0: none)."""
        return self.opcode, self.service_action or 0

    @property
    def is_persistent_reserve(self) -> bool:
        """Whether the command reads or changes persistent reservations."""
        return self.access is Access.PERSISTENT

    @property
    def depends_on_disk(self) -> bool:
        """Whether some disks lack the command, or support fewer of its bits."""
        return bool(self.flags & THIN_ONLY or self.thin_bits or self.anchor_bits)

    def blocks(self, cdb: bytes) -> tuple[int, int]:
        """Return the first block that a command may access, and the block after the last.

        A long command counts as the whole disk, because it may specify several ranges or none.
        """
        if self.flags & IN_PARTS:
            return 0, sys.maxsize
        lba, count = decode_extent(cdb)
        return lba, lba + count

    def without(self, bits: int) -> CommandRow:
        """Return the same command with these bits of byte 1 reserved."""
        if not bits:
            return self
        usage = bytes((self.usage[0], self.usage[1] & ~bits)) + self.usage[2:]
        return replace(self, cdb=usage.hex())
