"""Run a command under a seccomp filter that denies io_uring, as Docker's default profile does.

    python -m tests.support.system.seccomp [--deny-aio] COMMAND...

With --deny-aio, Linux AIO is denied too, which leaves the server only its threads.
"""

import ctypes
import errno
import os
import struct
import sys

IO_URING_SETUP = 425
IO_SETUP = {"x86_64": 206, "ppc64le": 227}  # 0 on newer architectures

_LOAD_NUMBER, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _FAIL = 0x7FFF_0000, 0x0005_0000
_SET_NO_NEW_PRIVS, _SET_SECCOMP, _MODE_FILTER = 38, 22, 2


def deny(numbers):
    """Make these system calls fail with EPERM in this thread and everything that it starts."""
    program = [(_LOAD_NUMBER, 0, 0, 0)]
    for number in numbers:
        program += (_JUMP_IF_EQUAL, 0, 1, number), (_RETURN, 0, 0, _FAIL | errno.EPERM)
    program.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(code)))
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    prctl.argtypes = (ctypes.c_int, *[ctypes.c_ulong] * 4)
    if prctl(_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(
        _SET_SECCOMP, _MODE_FILTER, ctypes.addressof(header), 0, 0
    ):
        raise OSError(ctypes.get_errno(), "cannot install the seccomp filter")


if __name__ == "__main__":
    command, denied = sys.argv[1:], [IO_URING_SETUP]
    if command[0] == "--deny-aio":
        del command[0]
        denied.append(IO_SETUP.get(os.uname().machine, 0))
    deny(denied)
    os.execvp(command[0], command)
