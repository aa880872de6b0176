"""Splits a root command into an unprivileged child and the root parent that serves it.

The child does not execute a new program. It therefore stays non-dumpable, so that the service's
other processes cannot trace it, read its memory or open its descriptors.
"""

import ctypes
import os
import re
import select
import signal
import socket
import sys
from contextlib import suppress
from typing import NoReturn

from ..linux.accounts import Account
from ..util.errors import ExpectedError
from .channel import Operations, accepted, connect, respond
from .terminal import Relay

_PR_SET_PDEATHSIG, _PR_SET_DUMPABLE, _PR_SET_NO_NEW_PRIVS = 1, 4, 38  # prctl(2)
_SIGNAL_EXIT_BASE = 128  # as in a shell, signal N gives exit status 128 + N
# The default PATH of a systemd service.
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_KEPT_VARIABLES = re.compile(
    r"LANG(UAGE)?|LC_\w+|TZ(DIR)?|TERM|COLORTERM|(NO|FORCE)_COLOR|COLUMNS|LINES"  # for the output
    r"|HOME|(SUDO_)?USER"  # for "~" in arguments, and for the log
    r"|_?PYISCSI_TARGET_\w+|COMP_WORDS|COMP_CWORD|PYTHONPATH"
)


def continue_as(account: Account, operations: Operations) -> None:
    """Fork, and return only in the child, which runs as `account`. Raises ExpectedError.

    The root parent performs the `operations` that the child asks for, and then exits with the
    child's status.
    """
    assert sys.platform == "linux"  # for mypy
    for stream in filter(None, (sys.stdout, sys.stderr)):
        stream.flush()
    relay = Relay()
    parents_end, childs_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    parent = os.getpid()
    parents_descriptors = os.path.realpath("/proc/self/fd")
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _forwarded_signals())
    child = os.fork()
    if child:
        childs_end.close()
        _forward_signals(child)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        _serve(child, parents_end, relay, operations)
    parents_end.close()
    os.setsid()
    relay.attach_child()
    connect(childs_end)
    _leave_behind(keep=childs_end.fileno())
    try:
        _drop_privileges(account, parents_descriptors)
    except OSError as error:
        message = f'cannot run this command as user "{account.name}": {error.strerror}'
        raise ExpectedError(message) from error
    # The parent died before PR_SET_PDEATHSIG was set, so no signal will kill this process.
    if os.getppid() != parent:
        os._exit(ExpectedError.exit_status)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


# In the unprivileged child


def _leave_behind(*, keep: int) -> None:
    """Close the descriptors inherited from root, except `keep`, and clean the environment."""
    assert sys.platform == "linux"  # for mypy
    os.closerange(3, keep)
    os.closerange(keep + 1, os.sysconf("SC_OPEN_MAX"))
    for name in [*os.environ]:
        if not _KEPT_VARIABLES.fullmatch(name):
            del os.environ[name]
    os.environ["PATH"] = _PATH


def _drop_privileges(account: Account, parents_descriptors: str) -> None:
    assert sys.platform == "linux"  # for mypy
    directory = working_directory()
    # Root's working directory may be inside a directory that the service must not enter. Leave it
    # now, and re-enter it after dropping privileges. If re-entering fails, this process stays in
    # the root parent's /proc directory. Every call with a relative path is denied there, and is
    # therefore forwarded to the root parent.
    with suppress(FileNotFoundError):  # a chroot without /proc
        os.chdir(parents_descriptors)
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    os.setgroups([*account.groups])
    os.setresgid(account.group, account.group, account.group)
    os.setresuid(account.user, account.user, account.user)
    _prctl(_PR_SET_DUMPABLE, 0)
    # Set this after changing the user, which would clear it.
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    with suppress(OSError):
        os.chdir(directory)


def working_directory() -> str:
    """Return the working directory, or the root directory if it was deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return "/"


def _prctl(option: int, value: int) -> None:
    arguments = map(ctypes.c_ulong, (value, 0, 0, 0))
    if ctypes.CDLL(None, use_errno=True).prctl(option, *arguments) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


# In the root parent


def _forwarded_signals() -> tuple[signal.Signals, ...]:
    assert sys.platform == "linux"  # for mypy
    return signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP


def _forward_signals(child: int) -> None:
    assert sys.platform == "linux"  # for mypy

    def forward(number: int, _: object) -> None:
        with suppress(ProcessLookupError):
            # Linux ignores SIGTSTP in the child's session, which has no terminal, so use SIGSTOP.
            if number == signal.SIGTSTP:
                os.kill(child, signal.SIGSTOP)
                os.kill(os.getpid(), signal.SIGSTOP)
            else:
                os.kill(child, number)
            # Resume the child, which the service may also have stopped.
            os.kill(child, signal.SIGCONT)

    for number in _forwarded_signals():
        # Forward even signals that are ignored, as under nohup: the child ignores them.
        signal.signal(number, forward)


def _serve(child: int, requests: socket.socket, relay: Relay, operations: Operations) -> NoReturn:
    assert sys.platform == "linux"  # for mypy
    exits, notifier = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(notifier, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    events = {exits: select.POLLIN, requests.fileno(): select.POLLIN}
    with relay.relaying():
        # WNOWAIT leaves the child a zombie, so that a forwarded signal cannot reach another process
        # that has reused its PID.
        while not (end := os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT)):
            if exits in relay.wait(events):
                os.read(exits, select.PIPE_BUF)
                continue
            with accepted(requests) as request:
                if request is None:
                    del events[requests.fileno()]
                else:
                    respond(request, {**operations, **relay.operations(request.fileno())})
    for number in _forwarded_signals():
        signal.signal(number, signal.SIG_DFL)
    os.waitpid(child, 0)
    if relay.error is not None:
        with suppress(OSError):
            os.write(2, f"cannot write the output: {relay.error.strerror}\n".encode())
        os._exit(ExpectedError.exit_status)
    if end.si_code == os.CLD_EXITED:
        os._exit(end.si_status)
    if end.si_status in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # Die from the same signal, because a calling shell script stops only if the signal really
        # killed its command.
        signal.raise_signal(end.si_status)
    os._exit(_SIGNAL_EXIT_BASE + end.si_status)
