"""Memory for bulk data, which the kernel can copy at full speed."""

import contextlib
import ctypes
import mmap
import sys

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # malloc.h


def page_aligned(length_bytes: int) -> memoryview:
    """Return zeroed memory that begins at a page boundary.

    A large `bytearray` begins 16 bytes after a page boundary, but the page cache and socket buffers
    begin at one. AMD Zen 3 and 4 copy at a quarter of their speed if the destination's offset in
    its page is 1 to 31 bytes larger than the source's. There, a `preadv` of 64 KiB takes 31 us into
    a `bytearray`, and 10 us into this memory.
    """
    if sys.platform == "win32":
        return memoryview(mmap.mmap(-1, length_bytes))
    return memoryview(mmap.mmap(-1, length_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))


def keep_heap() -> None:
    """Make glibc keep freed memory for reuse. `trim_heap` returns it to the system.

    By default, glibc unmaps large blocks immediately, and each page of the next one costs a page
    fault. Copying the data of a 1 MiB write then takes 190 us instead of 35.
    """
    with contextlib.suppress(AttributeError, OSError, TypeError):  # not glibc
        library = ctypes.CDLL(None)
        library.mallopt(_MMAP_THRESHOLD, 1024 * 1024)
        library.mallopt(_TRIM_THRESHOLD, 32 * 1024 * 1024)


def trim_heap() -> None:
    """Return freed memory to the system. After a load peak, glibc would keep much of it."""
    with contextlib.suppress(AttributeError, OSError, TypeError):  # not glibc
        ctypes.CDLL(None).malloc_trim(0)
