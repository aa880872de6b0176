"""Map storage failures to sense data. See `sense` for how initiators react to each code.

Initiators retry a command while a disk is "becoming ready". That is appropriate when the problem
clears without intervention: an initiator that starts before the server has mounted the disk's file
system loses no time, and its mounted file systems stay writable. It would be wrong while
another server owns the disk. In that case the command must fail, so that the multipath driver
switches to the path to that server.
"""

from ..storage.base import StorageFault
from .sense import Asc, ScsiError, SenseKey

_Sense = tuple[SenseKey, Asc]

_MANUAL = (SenseKey.NOT_READY, Asc.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED)
_INTERNAL = (SenseKey.HARDWARE_ERROR, Asc.INTERNAL_TARGET_FAILURE)

_NOT_READY: dict[StorageFault, _Sense] = {
    StorageFault.MISSING: (
        SenseKey.NOT_READY,
        Asc.LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY,
    ),
    StorageFault.BUSY: (SenseKey.NOT_READY, Asc.LOGICAL_UNIT_NOT_READY_CAUSE_NOT_REPORTABLE),
}

# WRITE ERROR (0Ch/00h) is not assigned to direct access devices (SPC-5 annex F), but PERIPHERAL
# DEVICE WRITE FAULT is. A device that has disappeared is not reopened automatically, because its
# unflushed writes are lost and an administrator must be aware of that.
_READ: dict[StorageFault, _Sense] = {
    **_NOT_READY,
    StorageFault.GONE: _MANUAL,
    StorageFault.MEDIUM: (SenseKey.MEDIUM_ERROR, Asc.UNRECOVERED_READ_ERROR),
    StorageFault.SHORT: (SenseKey.MEDIUM_ERROR, Asc.UNRECOVERED_READ_ERROR),
}
_WRITE: dict[StorageFault, _Sense] = {
    **_READ,
    StorageFault.MEDIUM: (SenseKey.MEDIUM_ERROR, Asc.PERIPHERAL_DEVICE_WRITE_FAULT),
    StorageFault.SHORT: (SenseKey.MEDIUM_ERROR, Asc.PERIPHERAL_DEVICE_WRITE_FAULT),
    StorageFault.OUT_OF_SPACE: (SenseKey.DATA_PROTECT, Asc.SPACE_ALLOCATION_FAILED_WRITE_PROTECT),
    StorageFault.READ_ONLY: (SenseKey.DATA_PROTECT, Asc.WRITE_PROTECTED),
}


def not_ready(fault: StorageFault) -> ScsiError:
    """Return the error for a disk that cannot be opened because of `fault`."""
    return ScsiError(*_NOT_READY.get(fault, _MANUAL))


def sense_of(fault: StorageFault, *, writing: bool) -> _Sense:
    """Return the sense key and code for a failed read or write on an open disk."""
    return (_WRITE if writing else _READ).get(fault, _INTERNAL)
