"""A freeze probe that uses io_uring. Data is never transferred this way; see `aio`.

The ring holds one request, a direct write of zero bytes with RWF_NOWAIT. It changes nothing, takes
2 us, and fails while the file system is frozen. (Before Linux 6.12 and the stable kernels of that
time, it blocks instead.) It also fails occasionally while another thread writes to the file.

All files share the ring, because there may be thousands of them and descriptors are limited.
"""

import ctypes
import errno
import mmap
import os
import struct
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from threading import Lock

_SETUP, _ENTER = 425, 426  # the same system call numbers on all architectures but Alpha
_NEEDED_FEATURES = 0x801  # IORING_FEAT_SINGLE_MMAP and IORING_FEAT_CQE_SKIP (Linux 5.17)
_SQES_OFFSET = 0x1000_0000  # IORING_OFF_SQES
_WRITE, _SKIP_SUCCESS, _NOWAIT = 23, 0x40, 0x08
_SQE = struct.Struct("=BBHiQQII32x")  # opcode, flags, priority, fd, offset, address, length, rw
# This index and all indexes below count 32-bit words.
_SQE_FD = 1
_CQ_ENTRIES, _CQE_WORDS, _CQE_RESULT = 2, 4, 2

# struct io_uring_params
_PARAMETERS = ctypes.c_uint32 * 30
_FEATURES, _SQ_TAIL, _SQ_ARRAY, _CQ_HEAD, _CQ_TAIL, _CQES = 5, 11, 16, 20, 21, 25


def io_uring_probe(fd: int, direct_fd: int, opened: ExitStack) -> Callable[[], bool]:
    """Return a function that reports whether the file can be written now.

    If `direct_fd` is -1, the file is opened again with O_DIRECT, and `opened` closes it. Raises
    OSError if io_uring is not available or the file does not support direct writes.
    """
    with _creating_ring:
        error_of_write = _shared_ring().error_of_write
    if direct_fd < 0:
        direct_fd = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_DIRECT)
        opened.callback(os.close, direct_fd)
    if (error := error_of_write(direct_fd)) and error != errno.EAGAIN:
        raise OSError(error, os.strerror(error))
    return lambda: not error_of_write(direct_fd)


class _Ring:
    """A ring for one request at a time, from any thread. It lives as long as the process."""

    def __init__(self) -> None:
        # PyDLL keeps the interpreter lock, because no call here blocks.
        self._call = ctypes.PyDLL(None, use_errno=True).syscall
        parameters = _PARAMETERS()
        ring = self._call(_SETUP, 1, parameters)
        if ring < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        if (parameters[_FEATURES] & _NEEDED_FEATURES) != _NEEDED_FEATURES:
            os.close(ring)
            raise OSError(errno.ENOSYS, "io_uring is too old")
        sqes = mmap.mmap(ring, mmap.PAGESIZE, offset=_SQES_OFFSET)
        _SQE.pack_into(sqes, 0, _WRITE, _SKIP_SUCCESS, 0, 0, 0, 0, 0, _NOWAIT)
        self._sqe = memoryview(sqes).cast("I")
        self._words = memoryview(mmap.mmap(ring, mmap.PAGESIZE)).cast("I")
        self._words[parameters[_SQ_ARRAY] // 4] = 0
        self._sq_tail, self._cq_head, self._cq_tail, self._cqes = (
            parameters[at] // 4 for at in (_SQ_TAIL, _CQ_HEAD, _CQ_TAIL, _CQES)
        )
        self._arguments = [ctypes.c_long(value) for value in (_ENTER, ring, 1, 0, 0, 0, 0)]
        self._lock = Lock()

    def error_of_write(self, fd: int) -> int:
        """Return the errno with which a write to this file would fail now, or 0."""
        words = self._words
        with self._lock:
            self._sqe[_SQE_FD] = fd
            tail = words[self._sq_tail]
            words[self._sq_tail] = tail + 1 & 0xFFFF_FFFF
            if self._call(*self._arguments) != 1:
                words[self._sq_tail] = tail
                return ctypes.get_errno() or errno.EAGAIN
            head, words[self._cq_head] = words[self._cq_head], words[self._cq_tail]
            if words[self._cq_tail] == head:  # only failures post a completion
                return 0
            cqe = self._cqes + head % _CQ_ENTRIES * _CQE_WORDS
            return -ctypes.c_int32(words[cqe + _CQE_RESULT]).value


_shared_ring = cache(_Ring)
# Without this lock, the threads that open the first disks could each create a ring.
_creating_ring = Lock()
