"""Per-command limits, which VPD page B0h reports and the handlers enforce.

Counts are in logical blocks unless the name ends in another unit. Zero means "no limit" only where
SBC-4 clause 6.6.4 says so.
"""

MAXIMUM_TRANSFER_LENGTH_BYTES = 16 << 20  # bounds the memory that one command uses
INLINE_READ_MAX_BYTES = 4 << 20  # larger reads take milliseconds, so they run in threads
OPTIMAL_TRANSFER_LENGTH_BYTES = 1 << 20  # larger transfers are not faster

# The largest value that fits in byte 13 of COMPARE AND WRITE. VMware uses one block.
MAXIMUM_COMPARE_AND_WRITE_LENGTH = 255

# Each descriptor costs a system call on a raw disk, and each block costs a lookup in an image.
# These limits keep the command well within an initiator's timeout. libiscsi's tests accept no
# higher LBA count except FFFFFFFFh.
MAXIMUM_UNMAP_LBA_COUNT = 1 << 20
MAXIMUM_UNMAP_BLOCK_DESCRIPTOR_COUNT = 256

# WRITE SAME has the same limit as WRITE, so that it completes within an initiator's timeout.
MAXIMUM_WRITE_SAME_LENGTH_BYTES = MAXIMUM_TRANSFER_LENGTH_BYTES

# EXTENDED COPY limits, reported by RECEIVE COPY OPERATING PARAMETERS and page 8Fh. At 16 MB/s a
# segment takes four seconds, and initiators such as ESXi time out after about five.
MAXIMUM_COPY_LIST_LENGTH_BYTES = 1024
MAXIMUM_CSCD_COUNT = 8
MAXIMUM_SEGMENT_COUNT = 16
MAXIMUM_SEGMENT_LENGTH_BYTES = 64 << 20
CONCURRENT_COPIES = 64
COPY_RESULTS_PER_NEXUS = 128  # robocopy /MT runs up to 128 copies at a time

# ODX limits. If a file has more fragments than fit in one command, Windows sends further commands.
MAXIMUM_TOKEN_RANGE_COUNT = 16
MAXIMUM_TOKEN_TIMEOUT_S = 600
DEFAULT_TOKEN_TIMEOUT_S = 60
TOKENS_PER_DISK = 128
TOKEN_COPY_TIME_S = 3.0  # Windows expects each command to end within four seconds

# The unit in which logical block provisioning counts space (SBC-4 clause 4.7.3.7). THRESHOLD
# EXPONENT in page B2h gives its size; log page 0Ch and mode page 1Ch/02h contain counts.
THRESHOLD_SET_BYTES = 1 << 20
