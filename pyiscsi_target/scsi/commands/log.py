"""LOG SENSE and the log pages (SPC-5 clause 7.3, SBC-4).

Each page has a row in `PAGES`. A value that is not measured is omitted or, if its parameter is
mandatory, reported as not available. Values can be neither saved nor changed.
"""

from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from construct import BitsInteger, BitStruct, Byte, Flag, GreedyBytes, Int16ub, Prefixed, Struct

from ...storage.base import QUICK_EXTENTS, Provisioning, end_of
from ...util.rounding import div_round_up
from ..limits import THRESHOLD_SET_BYTES
from ..logical_unit import LogicalUnit
from ..sense import invalid_cdb_field
from ..task import Outcome, Result, Task

SUPPORTED_PAGES = 0x00
ALL_SUBPAGES = 0xFF

# PC field (SPC-5, LOG SENSE)
THRESHOLD = 0
CUMULATIVE = 1
DEFAULT_THRESHOLD = 2
DEFAULT_CUMULATIVE = 3
_THRESHOLDS = (THRESHOLD, DEFAULT_THRESHOLD)

# FORMAT AND LINKING (SPC-5 clause 7.3)
BOUNDED_COUNTER = 0b00
BINARY_LIST = 0b11

# Parameter codes of the error counter pages (SPC-5)
TOTAL_BYTES_PROCESSED = 0x0005
TOTAL_UNCORRECTED_ERRORS = 0x0006

# Parameter codes of the logical block provisioning page (SBC-4)
AVAILABLE_LBA_MAPPING_RESOURCE_COUNT = 0x0001
USED_LBA_MAPPING_RESOURCE_COUNT = 0x0002
DEDICATED_TO_LOGICAL_UNIT = 0x01
SHARED_WITH_OTHERS = 0x02

NOT_AVAILABLE = 0xFF  # as the value of a temperature (SPC-5, Temperature log page)
_COUNT_MAXIMUM = 0xFFFF_FFFF

# The work of counting the used space is limited, because Windows resets a disk that takes too long.
_EXACT_QUERIES = 3
_EXTENTS_PER_QUERY = 1024
_SAMPLES = 32

# SPC-5 clause 7.3, log page structure
LOG_PAGE = Struct(
    "head" / BitStruct("ds" / Flag, "spf" / Flag, "page_code" / BitsInteger(6)),
    "subpage_code" / Byte,
    "parameters" / Prefixed(Int16ub, GreedyBytes),
)

# SPC-5 clause 7.3, log parameter structure. DU, TSD, ETC and TMC are zero.
LOG_PARAMETER = Struct(
    "code" / Int16ub,
    "format_and_linking" / Byte,
    "value" / Prefixed(Byte, GreedyBytes),
)


@dataclass(frozen=True, slots=True)
class Parameter:
    """One log parameter with its cumulative value."""

    code: int
    format_and_linking: int
    value: bytes

    def encode(self, page_control: int) -> bytes:
        """Encode the parameter with the value that the PC field selects.

        A counter's threshold is its maximum value, and its default is zero. List parameters ignore
        the field (SPC-5), and Windows requests those of page 0Ch with PC=THRESHOLD.
        """
        value = self.value
        if self.format_and_linking == BOUNDED_COUNTER and page_control != CUMULATIVE:
            value = (b"\xff" if page_control in _THRESHOLDS else b"\0") * len(value)
        encoded: bytes = LOG_PARAMETER.build(
            {"code": self.code, "format_and_linking": self.format_and_linking, "value": value}
        )
        return encoded


Parameters = list[Parameter]
Source = Callable[[LogicalUnit, Task], Parameters | Coroutine[Any, Any, Parameters]]


def _counter(code: int, count: int) -> Parameter:
    return Parameter(code, BOUNDED_COUNTER, count.to_bytes(8, "big"))


def _error_counters(total_bytes: int, uncorrected_errors: int) -> Parameters:
    return [
        _counter(TOTAL_BYTES_PROCESSED, total_bytes),
        _counter(TOTAL_UNCORRECTED_ERRORS, uncorrected_errors),
    ]


def _write_errors(lu: LogicalUnit, task: Task) -> Parameters:
    """Write Error Counters (SPC-5)."""
    return _error_counters(lu.statistics.write_bytes, lu.statistics.write_errors)


def _read_errors(lu: LogicalUnit, task: Task) -> Parameters:
    """Read Error Counters (SPC-5)."""
    return _error_counters(lu.statistics.read_bytes, lu.statistics.read_errors)


def _verify_errors(lu: LogicalUnit, task: Task) -> Parameters:
    """Verify Error Counters (SPC-5)."""
    return _error_counters(lu.statistics.verify_bytes, lu.statistics.verify_errors)


class _Gap(NamedTuple):
    """A range of the disk whose allocation has not been queried.

    `share` estimates its allocated fraction, from the sample next to it.
    """

    length_bytes: int
    offset_bytes: int
    share: float


async def _search(lu: LogicalUnit, task: Task, start: int, end: int, limit: int) -> tuple[int, int]:
    """Query up to `limit` extents. Return their allocated bytes, and the offset where they end."""
    async with lu.tasks.query(task):
        length_bytes = min(end, lu.store.size_bytes) - start  # the disk may have shrunk
        if length_bytes <= 0:
            return 0, end
        extents = await lu.store.extents(start, length_bytes, limit)
    allocated = [extent for extent in extents if extent.state is not Provisioning.DEALLOCATED]
    return sum(extent.length_bytes for extent in allocated), end_of(extents[-1])


async def _mapped_bytes(lu: LogicalUnit, task: Task) -> int:
    """Return the allocated bytes of the disk, or an estimate if a few queries cannot count them."""
    size_bytes = lu.store.size_bytes
    offset = mapped = 0
    for _ in range(_EXACT_QUERIES):
        found_bytes, offset = await _search(lu, task, offset, size_bytes, _EXTENTS_PER_QUERY)
        mapped += found_bytes
        if offset == size_bytes:
            return mapped
    rest = _Gap(size_bytes - offset, offset, mapped / offset)
    return mapped + await _estimate_mapped_bytes(lu, task, rest)


async def _estimate_mapped_bytes(lu: LogicalUnit, task: Task, rest: _Gap) -> int:
    """Estimate the allocated bytes in the range `rest` from samples.

    Each sample queries the extents in the middle of the largest part that is still unknown. One
    sample skips a whole hole, however long, so most samples fall where the data is, even on a huge
    disk.
    """
    gaps = [rest]
    mapped = 0
    for _ in range(_SAMPLES):
        largest = max(gaps)
        if not largest.length_bytes:
            break
        gaps.remove(largest)
        start = largest.offset_bytes
        end = start + largest.length_bytes
        middle = start + largest.length_bytes // 2 // lu.block_size * lu.block_size
        found_bytes, stop = await _search(lu, task, middle, end, QUICK_EXTENTS)
        mapped += found_bytes
        share = found_bytes / (stop - middle)
        gaps += _Gap(middle - start, start, share), _Gap(end - stop, stop, share)
    return mapped + sum(int(gap.share * gap.length_bytes) for gap in gaps)


async def _logical_block_provisioning(lu: LogicalUnit, task: Task) -> Parameters:
    """Logical Block Provisioning (SBC-4): used and available space, in threshold sets.

    The available space is the file system's free space, if the store reports it.
    """
    mapped_bytes = await _mapped_bytes(lu, task)
    used_sets = div_round_up(min(mapped_bytes, lu.store.size_bytes), THRESHOLD_SET_BYTES)
    used = _resources(USED_LBA_MAPPING_RESOURCE_COUNT, used_sets, DEDICATED_TO_LOGICAL_UNIT)
    async with lu.tasks.query(task):
        available_bytes = await lu.store.available_bytes()
    if available_bytes is None:
        return [used]
    sets = available_bytes // THRESHOLD_SET_BYTES
    return [_resources(AVAILABLE_LBA_MAPPING_RESOURCE_COUNT, sets, SHARED_WITH_OTHERS), used]


def _resources(code: int, sets: int, scope: int) -> Parameter:
    value = min(sets, _COUNT_MAXIMUM).to_bytes(4, "big") + bytes((scope, 0, 0, 0))
    return Parameter(code, BINARY_LIST, value)


def _temperature(lu: LogicalUnit, task: Task) -> Parameters:
    """Temperature (SPC-5): temperature and reference temperature are not available."""
    return [Parameter(code, BINARY_LIST, bytes((0, NOT_AVAILABLE))) for code in (0, 1)]


def _informational_exceptions(lu: LogicalUnit, task: Task) -> Parameters:
    """Informational Exceptions (SPC-5): no exception (ASC 00h), no temperature."""
    return [Parameter(0, BINARY_LIST, bytes((0, 0, NOT_AVAILABLE, 0)))]


@dataclass(frozen=True, slots=True)
class LogPage:
    """One log page.

    - `thin_only`: only disks with logical block provisioning management (LBPME=1) have it
    """

    code: int
    name: str
    parameters: Source
    thin_only: bool = False

    def is_supported(self, lu: LogicalUnit) -> bool:
        return lu.thin or not self.thin_only


_ROWS = (
    LogPage(0x02, "Write Error Counters", _write_errors),
    LogPage(0x03, "Read Error Counters", _read_errors),
    LogPage(0x05, "Verify Error Counters", _verify_errors),
    LogPage(0x0C, "Logical Block Provisioning", _logical_block_provisioning, thin_only=True),
    LogPage(0x0D, "Temperature", _temperature),
    LogPage(0x2F, "Informational Exceptions", _informational_exceptions),
)
PAGES: Mapping[int, LogPage] = {page.code: page for page in _ROWS}


def _encode_page(page_code: int, subpage_code: int, parameters: bytes) -> bytes:
    """Encode a page. DS=1: its parameters are not saved."""
    page: bytes = LOG_PAGE.build(
        {
            "head": {"ds": True, "spf": subpage_code != 0, "page_code": page_code},
            "subpage_code": subpage_code,
            "parameters": parameters,
        }
    )
    return page


def _list_of_pages(lu: LogicalUnit, page_code: int, subpage_code: int) -> bytes:
    """Encode the supported pages (00h/00h), pages and subpages (00h/FFh), or subpages (xxh/FFh).

    SPC-5, Supported Log Pages, Supported Log Pages and Subpages, Supported Subpages.
    """
    codes = [SUPPORTED_PAGES, *(page.code for page in _ROWS if page.is_supported(lu))]
    if page_code != SUPPORTED_PAGES:
        codes = [page_code]
    if subpage_code != ALL_SUBPAGES:
        return _encode_page(page_code, subpage_code, bytes(codes))
    pairs = b"".join(bytes((code, 0, code, ALL_SUBPAGES)) for code in codes)
    return _encode_page(page_code, subpage_code, pairs)


def _page_result(page: LogPage, parameters: Parameters, cdb: bytes) -> Result:
    """Return the page, beginning with the parameter of the PARAMETER POINTER field."""
    pointer = cdb[5] << 8 | cdb[6]
    if pointer > max(parameter.code for parameter in parameters):
        raise invalid_cdb_field(5, 7)
    page_control = cdb[2] >> 6
    encoded = b"".join(
        parameter.encode(page_control) for parameter in parameters if parameter.code >= pointer
    )
    return Result(data=_encode_page(page.code, 0, encoded)[: cdb[7] << 8 | cdb[8]])


async def _deferred_page_result(
    task: Task, page: LogPage, parameters: Coroutine[Any, Any, Parameters]
) -> Result:
    return _page_result(page, await parameters, task.cdb)


def log_sense(lu: LogicalUnit, task: Task) -> Outcome:
    """LOG SENSE (SPC-5). Raises ScsiError."""
    cdb = task.cdb
    page_code, subpage_code = cdb[2] & 0x3F, cdb[3]
    page = PAGES.get(page_code)
    if page is not None and not page.is_supported(lu):
        page = None
    if page is None and page_code != SUPPORTED_PAGES:
        raise invalid_cdb_field(2, 5)
    if subpage_code not in (0, ALL_SUBPAGES):
        raise invalid_cdb_field(3, 7)
    if page is None or subpage_code == ALL_SUBPAGES:
        return Result(data=_list_of_pages(lu, page_code, subpage_code)[: cdb[7] << 8 | cdb[8]])
    parameters = page.parameters(lu, task)
    if isinstance(parameters, list):
        return _page_result(page, parameters, cdb)
    return _deferred_page_result(task, page, parameters)
