"""REPORT LUNS: the LUNs that a nexus may use (SPC-5, REPORT LUNS command).

The command also works on an unmapped LUN 0 and on the REPORT LUNS well-known logical unit.
"""

from collections.abc import Mapping

from ..logical_unit import LogicalUnit, units_of
from ..sense import Asc, invalid_cdb_field
from ..task import Result, Task

# SAM-6 clause 4.7: extended logical unit addressing, well known logical unit 01h
WELL_KNOWN_REPORT_LUNS = 0xC101 << 48

_PERIPHERAL_MAXIMUM = 0xFF
_FLAT = 0b01 << 14


def encode_lun(number: int) -> int:
    """Encode a LUN with peripheral device or flat space addressing (SAM-6 clause 4.7)."""
    if number <= _PERIPHERAL_MAXIMUM:
        return number << 48
    return (_FLAT | number) << 48


# For each value of SELECT REPORT (SPC-5): whether to list the disks, and whether to list the
# well-known logical unit. The values from 10h on are about administrative and subsidiary logical
# units, which do not exist here.
SELECT_REPORT: Mapping[int, tuple[bool, bool]] = {
    0x00: (True, False),
    0x01: (False, True),
    0x02: (True, True),
    0x10: (False, False),
    0x11: (True, False),
    0x12: (False, False),
}


def report_luns(lu: LogicalUnit | None, task: Task) -> Result:
    """REPORT LUNS. `lu` is None if the LUN has no logical unit.

    The unit attention REPORTED LUNS DATA HAS CHANGED is cleared in all logical units of the nexus
    (SAM-6, Unit attention conditions). Raises ScsiError for a reserved SELECT REPORT value.
    """
    cdb, nexus = task.cdb, task.nexus
    if cdb[2] not in SELECT_REPORT:
        raise invalid_cdb_field(2, 7)
    disks, well_known = SELECT_REPORT[cdb[2]]
    luns = [encode_lun(number) for number in sorted(nexus.luns)] if disks else []
    if well_known:
        luns.append(WELL_KNOWN_REPORT_LUNS)
    for unit in units_of(nexus):
        unit.attentions.clear(nexus, Asc.REPORTED_LUNS_DATA_HAS_CHANGED)
    body = b"".join(lun.to_bytes(8, "big") for lun in luns)
    data = len(body).to_bytes(4, "big") + bytes(4) + body
    return Result(data=data[: int.from_bytes(cdb[6:10], "big")])
