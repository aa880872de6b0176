"""MODE SENSE and MODE SELECT (SPC-5): headers, block descriptors and pages.

MODE SELECT checks the whole parameter list before it changes anything. The contents of the pages
are in `scsi.mode_pages`.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ...log import log_event
from ...util.errors import ExpectedError
from ..logical_unit import LogicalUnit
from ..mode_pages import (
    ALL_PAGES,
    ALL_SUBPAGES,
    CACHING,
    CACHING_KEY,
    PAGES,
    PAGES_BY_KEY,
    SUBPAGE_FORMAT,
    ModePage,
    PageKey,
)
from ..sense import (
    Asc,
    ScsiError,
    SenseKey,
    invalid_cdb_field,
    invalid_parameter_field,
    parameter_list_length_error,
)
from ..task import Outcome, Result, Task
from ..write_cache import change_cache_off_by
from .read_write import flush

_log = logging.getLogger(__name__)

# CDB bits, byte 1
DBD_BIT = 3
LLBAA_BIT = 4
PF_BIT = 4
SP_BIT = 0

# DEVICE-SPECIFIC PARAMETER of direct access devices (SBC-4, Mode parameters)
WRITE_PROTECTED = 0x80
DPOFUA = 0x10

LONGLBA = 0x01
SHORT_DESCRIPTOR_LENGTH = 8
LONG_DESCRIPTOR_LENGTH = 16
_SHORT_MAXIMUM_BLOCKS = 0xFFFF_FFFF

PAGE_CONTROL_CHANGEABLE = 1
PAGE_CONTROL_DEFAULT = 2
PAGE_CONTROL_SAVED = 3


def _write_protected(lu: LogicalUnit) -> bool:
    return lu.read_only or lu.mode.software_write_protect


# --- MODE SENSE ---


def reads_caching_page(cdb: bytes) -> bool:
    return cdb[2] & ALL_PAGES == CACHING_KEY[0]


def _requested_pages(page_code: int, subpage: int) -> list[ModePage]:
    """Return the pages that PAGE CODE and SUBPAGE CODE select, in ascending order (SPC-5)."""
    if page_code == ALL_PAGES and subpage not in (0, ALL_SUBPAGES):
        raise invalid_cdb_field(3, 7)
    of_code = [page for page in PAGES if page_code in (ALL_PAGES, page.code)]
    if not of_code:
        raise invalid_cdb_field(2, 5)
    pages = [page for page in of_code if subpage in (ALL_SUBPAGES, page.subpage)]
    if not pages:
        raise invalid_cdb_field(3, 7)
    return pages


def _encode_pages(lu: LogicalUnit, cdb: bytes, host: str) -> bytes:
    """Encode the requested pages with the values that PAGE CONTROL selects, as `host` sees them."""
    page_control = cdb[2] >> 6
    pages = _requested_pages(cdb[2] & ALL_PAGES, cdb[3])
    if page_control == PAGE_CONTROL_SAVED:
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.SAVING_PARAMETERS_NOT_SUPPORTED)
    bodies: Mapping[PageKey, bytes] = lu.mode.current
    if page_control == PAGE_CONTROL_CHANGEABLE:
        bodies = lu.mode.changeable
    elif page_control == PAGE_CONTROL_DEFAULT:
        bodies = lu.mode.defaults
    elif host in lu.mode.cache_off_by:
        bodies = {**bodies, CACHING_KEY: bytes(len(bodies[CACHING_KEY]))}  # WCE is its only bit
    return b"".join(page.header(len(bodies[page.key])) + bodies[page.key] for page in pages)


def _block_descriptor(lu: LogicalUnit, long: bool) -> bytes:
    """Long or short LBA mode parameter block descriptor (SBC-4)."""
    if long:
        return lu.block_count.to_bytes(8, "big") + bytes(4) + lu.block_size.to_bytes(4, "big")
    block_count = min(lu.block_count, _SHORT_MAXIMUM_BLOCKS)
    return block_count.to_bytes(4, "big") + lu.block_size.to_bytes(4, "big")


def _device_specific(lu: LogicalUnit) -> int:
    return DPOFUA | (WRITE_PROTECTED if _write_protected(lu) else 0)


def mode_sense_6(lu: LogicalUnit, task: Task) -> Result:
    """MODE SENSE(6) (SPC-5). Raises ScsiError."""
    cdb = task.cdb
    pages = _encode_pages(lu, cdb, task.nexus.initiator_name)
    descriptor = b"" if cdb[1] >> DBD_BIT & 1 else _block_descriptor(lu, long=False)
    rest = bytes((0, _device_specific(lu), len(descriptor))) + descriptor + pages
    return Result(data=(bytes((len(rest),)) + rest)[: cdb[4]])


def mode_sense_10(lu: LogicalUnit, task: Task) -> Result:
    """MODE SENSE(10) (SPC-5). Raises ScsiError."""
    cdb = task.cdb
    pages = _encode_pages(lu, cdb, task.nexus.initiator_name)
    long = bool(cdb[1] >> LLBAA_BIT & 1)
    descriptor = b"" if cdb[1] >> DBD_BIT & 1 else _block_descriptor(lu, long)
    flags = LONGLBA if long and descriptor else 0
    header = bytes((0, _device_specific(lu), flags, 0)) + len(descriptor).to_bytes(2, "big")
    rest = header + descriptor + pages
    data = len(rest).to_bytes(2, "big") + rest
    return Result(data=data[: cdb[7] << 8 | cdb[8]])


# --- MODE SELECT ---


@dataclass(frozen=True, slots=True)
class _ListFormat:
    """Where the fields of a mode parameter header are (SPC-5 clause 7.5)."""

    header_length: int
    medium_type: int
    flags: int | None  # the offset of the byte that holds LONGLBA
    descriptor_length: slice

    def descriptor_pointer(self) -> int:
        return int(self.descriptor_length.start)


_LIST_6 = _ListFormat(4, 1, None, slice(3, 4))
_LIST_10 = _ListFormat(8, 2, 4, slice(6, 8))


def _check_descriptor(lu: LogicalUnit, parameters: bytes, offset: int, long: bool) -> None:
    """Raise ScsiError if a block descriptor would change the capacity or the block size.

    A NUMBER OF LOGICAL BLOCKS of zero or all ones does not change the capacity (SBC-4, mode
    parameter block descriptors).
    """
    counted = 8 if long else 4
    start_of_size = offset + (12 if long else 5)
    block_count = int.from_bytes(parameters[offset : offset + counted], "big")
    if block_count not in (0, lu.block_count, (1 << 8 * counted) - 1):
        raise invalid_parameter_field(offset, 7)
    end = offset + (LONG_DESCRIPTOR_LENGTH if long else SHORT_DESCRIPTOR_LENGTH)
    if int.from_bytes(parameters[start_of_size:end], "big") != lu.block_size:
        raise invalid_parameter_field(start_of_size, 7)


def _check_header(lu: LogicalUnit, parameters: bytes, form: _ListFormat) -> int:
    """Check header and block descriptor, and return the offset of the first page."""
    if len(parameters) < form.header_length:
        raise parameter_list_length_error()
    if parameters[form.medium_type]:
        raise invalid_parameter_field(form.medium_type, 7)
    long = form.flags is not None and bool(parameters[form.flags] & LONGLBA)
    length = int.from_bytes(parameters[form.descriptor_length], "big")
    if not length:
        return form.header_length
    if length != (LONG_DESCRIPTOR_LENGTH if long else SHORT_DESCRIPTOR_LENGTH):
        raise invalid_parameter_field(form.descriptor_pointer(), 7)
    if len(parameters) < form.header_length + length:
        raise parameter_list_length_error()
    _check_descriptor(lu, parameters, form.header_length, long)
    return form.header_length + length


def _parse_page_header(parameters: bytes, offset: int) -> tuple[PageKey, int, int]:
    """Return the key of a page, and the offset and length of its body (SPC-5 clause 7.5)."""
    subpage_format = bool(parameters[offset] & SUBPAGE_FORMAT)
    header_length = 4 if subpage_format else 2
    if len(parameters) < offset + header_length:
        raise parameter_list_length_error()
    page_code = parameters[offset] & ALL_PAGES
    length = int.from_bytes(parameters[offset + header_length // 2 : offset + header_length], "big")
    key = (page_code, parameters[offset + 1] if subpage_format else 0)
    # The sub_page format must be used if, and only if, the subpage code is not zero.
    if key not in PAGES_BY_KEY or subpage_format != (key[1] != 0):
        raise invalid_parameter_field(offset, 5)
    return key, offset + header_length, length


def _check_pages(lu: LogicalUnit, parameters: bytes, offset: int) -> dict[PageKey, bytes]:
    """Return the checked bodies of all pages from `offset` on. Raises ScsiError."""
    bodies: dict[PageKey, bytes] = {}
    while offset < len(parameters):
        key, start, length = _parse_page_header(parameters, offset)
        if length != len(lu.mode.current[key]):
            raise invalid_parameter_field(offset + 1 if start - offset == 2 else offset + 2, 7)
        offset = start + length
        if offset > len(parameters):
            raise parameter_list_length_error()
        lu.mode.check(key, parameters[start:offset], start)
        bodies[key] = parameters[start:offset]
    return bodies


def _require_savable(lu: LogicalUnit, bodies: Mapping[PageKey, bytes]) -> None:
    """Raise ScsiError unless SP=1 can be honored. Only the caching page is ever saved."""
    changed = {key for key, body in bodies.items() if body != lu.mode.current[key]}
    if CACHING_KEY not in bodies or changed - {CACHING_KEY}:
        raise invalid_cdb_field(1, SP_BIT)


def _joined(data_out: Sequence[bytes | bytearray | memoryview], length: int) -> bytes:
    """Return the parameter list. Raises ScsiError if fewer than `length` bytes arrived."""
    parameters = b"".join(data_out)[:length]
    if len(parameters) < length:
        raise parameter_list_length_error()
    return parameters


def _commit(lu: LogicalUnit, task: Task, length: int, bodies: Mapping[PageKey, bytes]) -> Result:
    if lu.mode.commit(bodies):
        lu.attentions.establish_for_others(Asc.MODE_PARAMETERS_CHANGED, but=task.nexus)
    return Result(data_out_length=length)


async def _select_caching(
    lu: LogicalUnit, task: Task, length: int, bodies: Mapping[PageKey, bytes]
) -> Result:
    """Finish a MODE SELECT that has the caching page, by turning the write cache off or on.

    Turning it off includes a flush. If the flush fails, the cache still stays off.
    """
    host, wants_cache = [task.nexus.initiator_name], CACHING.parse(bodies[CACHING_KEY]).wce
    add, remove = ([], host) if wants_cache else (host, [])
    try:
        await change_cache_off_by(lu, add=add, remove=remove, by=task.nexus)
    except ExpectedError as error:
        log_event(_log, logging.ERROR, "write_cache_not_saved", disk=lu.name, reason=error)
        raise ScsiError(SenseKey.HARDWARE_ERROR, Asc.INTERNAL_TARGET_FAILURE) from error
    result = _commit(lu, task, length, bodies)
    # A host that turns the cache off sends no more flushes, so flush its earlier writes now. Do so
    # even if the cache was already off, because this may be the retry of a command that was
    # interrupted.
    if not wants_cache and lu.store.is_ready:
        await lu.tasks.stopped([other for other in lu.tasks.running() if other.row.writes], by=task)
        await flush(lu)
    return result


def _mode_select(lu: LogicalUnit, task: Task, length: int, form: _ListFormat) -> Outcome:
    """Check the parameter list, apply it, and notify the other nexuses of a change."""
    must_save, bodies = task.cdb[1] >> SP_BIT & 1, {}
    if length:
        if not task.cdb[1] >> PF_BIT & 1:  # with PF=0, the pages would be vendor specific
            raise invalid_cdb_field(1, SP_BIT if must_save else PF_BIT)
        parameters = _joined(task.data_out, length)
        bodies = _check_pages(lu, parameters, _check_header(lu, parameters, form))
    if must_save:
        _require_savable(lu, bodies)
    return (_select_caching if CACHING_KEY in bodies else _commit)(lu, task, length, bodies)


def mode_select_6(lu: LogicalUnit, task: Task) -> Outcome:
    """MODE SELECT(6) (SPC-5). Raises ScsiError."""
    return _mode_select(lu, task, task.cdb[4], _LIST_6)


def mode_select_10(lu: LogicalUnit, task: Task) -> Outcome:
    """MODE SELECT(10) (SPC-5). Raises ScsiError."""
    return _mode_select(lu, task, task.cdb[7] << 8 | task.cdb[8], _LIST_10)
