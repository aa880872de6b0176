"""Convert between LUN numbers and the 8-byte LUN field in PDUs (SAM-6 clause 4.7)."""

from ..scsi.commands.report_luns import encode_lun as encode_number

FLAT_MAXIMUM = 0x3FFF
_OTHER_LEVELS = (1 << 48) - 1  # these six bytes are zero in a single level LUN
_PERIPHERAL, _FLAT = 0b00, 0b01


def encode_lun(lun: int) -> int:
    """Return the 8-byte LUN field as an integer. Accepts every result of `decode_lun`.

    Raises ValueError.
    """
    if 0 <= lun <= FLAT_MAXIMUM:
        return encode_number(lun)
    if lun >> 64 or not lun >> 32:
        raise ValueError(f"{lun} is not a valid LUN")
    return lun


def decode_lun(raw: int) -> int:
    """Return the number in a single level LUN field. Any other field is returned unchanged."""
    method, value = raw >> 62, raw >> 48 & FLAT_MAXIMUM
    if raw & _OTHER_LEVELS:
        return raw
    if method == _PERIPHERAL and value <= 0xFF:
        return value
    return value if method == _FLAT else raw
