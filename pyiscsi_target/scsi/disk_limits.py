"""Block limits that depend on the disk. The limits common to all disks are in `limits`.

Initiators combine several limits, so they must be consistent with each other. QEMU, for example,
rounds the smaller of the maximum transfer length and the maximum WRITE SAME length down to the
unmap granularity, and aborts if the result is zero.
"""

from ..util.rounding import round_up
from . import limits
from .logical_unit import LogicalUnit

# Windows 11 does not trim a virtual disk that reports a smaller granularity. Smaller ranges are
# still deallocated.
LEAST_UNMAP_GRANULARITY_BYTES = 32 << 10


def blocks_per_physical_block(lu: LogicalUnit) -> int:
    """Return the logical blocks per physical block, a power of two.

    Initiators align their I/O to it, so it must not exceed the optimal transfer length.
    """
    maximum_bytes = limits.OPTIMAL_TRANSFER_LENGTH_BYTES
    return max(min(lu.settings.physical_block_size, maximum_bytes) // lu.block_size, 1)


def blocks_per_transfer(lu: LogicalUnit) -> int:
    """Return the preferred minimum size and alignment of a transfer, in blocks.

    Some storage, such as a ZFS volume, prefers more than the largest physical block size.
    """
    preferred_bytes = lu.store.capabilities.physical_block_bytes
    maximum_bytes = limits.OPTIMAL_TRANSFER_LENGTH_BYTES
    return max(blocks_per_physical_block(lu), min(preferred_bytes, maximum_bytes) // lu.block_size)


def unmap_granularity(lu: LogicalUnit) -> int:
    """Return the optimal unmap granularity in blocks, or 0 if the disk does not support UNMAP.

    Some images deallocate in larger units: a VHDX block can be 256 MiB, and without hole punching
    it is freed only as a whole. Initiators unmap large ranges anyway, which also frees such blocks.
    """
    if not lu.thin:
        return 0
    store_unit_bytes = lu.store.capabilities.deallocate_granularity_bytes
    unit_bytes = min(max(store_unit_bytes, lu.block_size), limits.MAXIMUM_TRANSFER_LENGTH_BYTES)
    return round_up(LEAST_UNMAP_GRANULARITY_BYTES, unit_bytes) // lu.block_size
