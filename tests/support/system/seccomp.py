"""Run a command under a seccomp filter that denies io_uring, as Docker's default profile does.

    python -m tests.support.system.seccomp [--deny=ERRNO:CALL,CALL...] COMMAND...

`--deny=ENOSYS:statx` makes further system calls fail, as they do on an older kernel.
With `--only=NUMBER,NUMBER...` instead, any other system call kills the process.
"""

import ctypes
import errno
import os
import struct
import sys

MACHINES = ("x86_64", "aarch64")
NUMBERS = {
    "copy_file_range": (326, 285),
    "eventfd2": (290, 19),
    "fadvise64": (221, 223),
    "fallocate": (285, 47),
    "inotify_init1": (294, 26),
    "io_getevents": (208, 4),
    "io_setup": (206, 0),
    "io_submit": (209, 2),
    "memfd_create": (319, 279),
    "preadv2": (327, 286),
    "pwritev2": (328, 287),
    "sched_setattr": (314, 274),
    "statx": (332, 291),
}
IO_URING_SETUP = 425  # on all architectures

_LOAD_NUMBER, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _FAIL, _KILL = 0x7FFF_0000, 0x0005_0000, 0x8000_0000
_SET_NO_NEW_PRIVS, _SET_SECCOMP, _MODE_FILTER = 38, 22, 2


def denying(calls=(), error="EPERM"):
    """Return the prefix for a command that may use neither io_uring nor these system calls."""
    option = [f"--deny={error}:{','.join(calls)}"] if calls else []
    return (sys.executable, "-I", __file__, *option)


def allowing_only(calls):
    """Return the prefix for a command that is killed by any other system call."""
    number_of = ctypes.CDLL("libseccomp.so.2").seccomp_syscall_resolve_name
    numbers = [number_of(call.encode()) for call in calls]
    known = ",".join(str(number) for number in numbers if number >= 0)  # on this architecture
    return (sys.executable, "-I", __file__, f"--only={known}")


def deny(numbers, code):
    """Make these system calls fail in this thread and everything that it starts."""
    _install(numbers, _FAIL | code, otherwise=_ALLOW)


def _install(numbers, action, *, otherwise):
    program = [(_LOAD_NUMBER, 0, 0, 0)]
    for number in numbers:
        program += (_JUMP_IF_EQUAL, 0, 1, number), (_RETURN, 0, 0, action)
    program.append((_RETURN, 0, 0, otherwise))
    rows = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(rows)))
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    prctl.argtypes = (ctypes.c_int, *[ctypes.c_ulong] * 4)
    if prctl(_SET_NO_NEW_PRIVS, 1, 0, 0, 0) or prctl(
        _SET_SECCOMP, _MODE_FILTER, ctypes.addressof(header), 0, 0
    ):
        raise OSError(ctypes.get_errno(), "cannot install the seccomp filter")


if __name__ == "__main__":
    command = sys.argv[1:]
    if command[0].startswith("--deny="):
        error, calls = command.pop(0).removeprefix("--deny=").split(":")
        column = MACHINES.index(os.uname().machine)
        deny([NUMBERS[call][column] for call in calls.split(",")], getattr(errno, error))
    if command[0].startswith("--only="):
        allowed = command.pop(0).removeprefix("--only=").split(",")
        _install(map(int, allowed), _ALLOW, otherwise=_KILL)
    else:
        deny([IO_URING_SETUP], errno.EPERM)
    os.execvp(command[0], command)
