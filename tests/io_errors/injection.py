"""Fails the file calls of a process. This is a plugin of `tests/lifecycle/launcher.py`.

It replaces the functions in `os`, and `open`, on which `pathlib`, `os.path`, `glob` and `shutil`
build. Only calls for paths in the lab are affected. Each directory of the lab counts as a drive.

A command, the server and the server's job workers share a switch file. Its first byte is the
phase, the second counts the failed calls of an outage, and the rest is the path of the call that
has failed first, so a drive dies for all of them.
"""

import builtins
import contextlib
import errno
import io
import json
import mmap
import os
import re
import signal
import subprocess
import sys
import traceback
from collections import Counter
from types import SimpleNamespace

from pyiscsi_target.admin.actions import job_worker
from pyiscsi_target.admin.jobs import process
from pyiscsi_target.disks import disk
from pyiscsi_target.disks.dependents import lookup
from pyiscsi_target.storage.file.file_mark import file_mark

HEALTHY, ARMED, TRIPPED = range(3)
SWITCH_BYTES = 4096

_QUESTIONS = (
    *("stat", "lstat", "fstat", "statvfs", "getxattr", "readlink", "listdir", "scandir", "open"),
    *("read", "pread", "preadv", "lseek"),
)
# These fail only on a dead drive. The audit events have the path as their first argument.
_WRITES = ("write", "pwrite", "pwritev", "fsync", "fdatasync")
_CHANGES = frozenset(
    f"os.{name}" for name in ("rename", "remove", "link", "mkdir", "rmdir", "truncate", "chmod")
)
_SPARE_WORKERS = 3
_RETRY_INTERVAL_S = 0.3  # for a disk that has gone offline
_PACKAGE = "/pyiscsi_target/"
_VARYING = re.compile(
    r"\d{4}-\d\d-\d\dT[\d-]+Z|(?<=pyiscsi-target-)\w+|(?<=private-)\w+|[0-9a-f]{8,}|\d{3,}"
)

_readlink, _write, _access, _statvfs = os.readlink, os.write, os.access, os.statvfs
_open = io.open


class Injector:
    """Decides whether a call fails. Without a `fault`, it records the calls instead."""

    def __init__(self, request):
        self.role = request["role"]
        self._root = request["root"] + "/"
        self._fault = request["fault"]
        self._dead = request["dead_drive"]
        self._share = request["share"]
        self._counts = Counter()
        self._record = os.open(request["record"], os.O_WRONLY | os.O_APPEND)
        with open(request["switch"], "r+b") as file:
            self._switch = mmap.mmap(file.fileno(), 0)

    def locate(self, file, dir_fd=None):
        """Return the path of a file or descriptor relative to the lab, or None if it is outside."""
        if self._switch[0] == HEALTHY and not self._dead:
            return None
        try:
            if isinstance(file, int):
                path = _readlink(f"/proc/self/fd/{file}")
            elif dir_fd in (None, -1):
                path = os.path.abspath(os.fsdecode(file))
            else:
                path = os.path.join(_readlink(f"/proc/self/fd/{dir_fd}"), os.fsdecode(file))
        except OSError, TypeError:  # the real call reports it
            return None
        return path.removeprefix(self._root) if path.startswith(self._root) else None

    def check(self, function, file, dir_fd=None, *, is_change=False):
        """Raise OSError if this call is to fail."""
        path = self.locate(file, dir_fd)
        if path is None:
            return
        if self._share:
            self._kill_share_if_due(path)
            return
        if _drive_of(path) == self._dead:
            number = errno.EIO
        elif self._has_died(path, is_change) or (not is_change and self._trips(function, path)):
            number = self._fault["errno"]
        else:
            return
        names = () if isinstance(file, int) else (os.fspath(file),)
        raise OSError(number, os.strerror(number), *names)

    def _kill_share_if_due(self, path):
        """Kill the daemon of a real share, so that the errors come from the kernel."""
        pid, drive, frame = self._share
        if self._switch[0] == ARMED and _drive_of(path) == drive and re.search(frame, _stack()):
            self._switch[0] = TRIPPED
            os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(OSError):
                while True:  # until the kernel has noticed
                    _statvfs(self._root + drive)

    def _has_died(self, path, is_change):
        if self._switch[0] != TRIPPED:
            return False
        failed = self._switch[2:].rstrip(b"\0").decode()
        is_same_drive = _drive_of(path) == _drive_of(failed)
        match self._fault["extent"]:
            case "drive":
                return is_same_drive
            case "file":
                return path == failed and not is_change
            case int(length) if is_same_drive and self._switch[1] < length:
                self._switch[1] += 1
                return True
        return False

    def _trips(self, function, path):
        if self._switch[0] != ARMED:
            return False
        wanted = self._fault and self._fault["call"]
        if wanted and [self.role, function] != wanted[:2]:
            return False
        call = self.role, function, _VARYING.sub("*", path), _stack()
        self._counts[call] += 1
        numbered = [*call, self._counts[call]]
        if not wanted:
            _write(self._record, json.dumps(numbered).encode() + b"\n")
        elif numbered == wanted:
            self._switch[2:] = path.encode().ljust(SWITCH_BYTES - 2, b"\0")
            self._switch[1] = 1
            self._switch[0] = TRIPPED
            return True
        return False


def _drive_of(path):
    return path.partition("/")[0]


def _stack():
    """Return the package's lines that have led to the current call, innermost first."""
    frames = traceback.walk_stack(sys._getframe())
    codes = ((frame.f_code, line) for frame, line in frames)
    return " ".join(
        f"{code.co_filename.rpartition(_PACKAGE)[2]}:{line}:{code.co_name}"
        for code, line in codes
        if _PACKAGE in code.co_filename
    )


def _replace_os_function(injector, name):
    real = getattr(os, name)

    def checked(file=".", *arguments, **options):
        injector.check(name, file, options.get("dir_fd"), is_change=name in _WRITES)
        return real(file, *arguments, **options)

    setattr(os, name, checked)
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if real in functions:
            functions.add(checked)


def _replace_access(injector):
    def access(path, *arguments, **options):
        try:
            injector.check("access", path, options.get("dir_fd"))
        except OSError:
            return False
        return _access(path, *arguments, **options)

    os.access = access


def _replace_open(injector):
    class RawFile(io.FileIO):
        def read(self, size=-1):
            injector.check("read", self.fileno())
            return super().read(size)

        def readall(self):
            injector.check("read", self.fileno())
            return super().readall()

        def readinto(self, buffer):
            injector.check("read", self.fileno())
            return super().readinto(buffer)

    def checked_open(
        file,
        mode="r",
        buffering=-1,
        encoding=None,
        errors=None,
        newline=None,
        closefd=True,
        opener=None,
    ):
        if opener is None and not isinstance(file, int):  # an opener calls `os.open`
            injector.check("open", file)
        if "r" not in mode or injector.locate(file) is None:
            return _open(file, mode, buffering, encoding, errors, newline, closefd, opener)
        file = file if isinstance(file, int) else os.fspath(file)
        raw = RawFile(file, mode.replace("t", ""), closefd, opener)
        if buffering == 0:
            return raw
        buffered = io.BufferedRandom(raw) if "+" in mode else io.BufferedReader(raw)
        return buffered if "b" in mode else io.TextIOWrapper(buffered, encoding, errors, newline)

    builtins.open = io.open = checked_open


def _keep_marks(originals):
    """Give copied files the marks of their originals, or the lab would count as a twin."""

    def original_mark(path):
        mark = file_mark(path)
        return originals.get(mark, mark)

    for name, module in [*sys.modules.items()]:
        if name.startswith("pyiscsi_target.") and vars(module).get("file_mark") is file_mark:
            module.file_mark = original_mark


class SpareWorker:
    """Stands in for the `Popen` of a job worker, which would need a second to import the package.

    It is forked before the server has any threads, and waits for its input as any worker does.
    """

    def __init__(self, injector, others):
        child_input, own_output = os.pipe()
        own_input, child_output = os.pipe()
        self.stdin, self.stdout = _open(own_output, "wb"), _open(own_input, "rb")
        self._status = None
        self.pid = os.fork()
        if self.pid:
            os.close(child_input)
            os.close(child_output)
            return
        try:
            for worker in (self, *others):
                worker.stdin.close()
            os.dup2(child_input, 0)
            os.dup2(child_output, 1)
            injector.role = "worker"
            job_worker.main()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stdout.close()
        self.stdin.close()
        self.wait()

    def wait(self):
        if self._status is None:
            self._status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self._status

    def kill(self):
        self.stdin.close()


def _fork_workers(injector):
    spares = []
    for _ in range(_SPARE_WORKERS):
        spares.append(SpareWorker(injector, spares))
    process.subprocess = SimpleNamespace(PIPE=subprocess.PIPE, Popen=lambda *_, **__: spares.pop())


def install(request):
    injector = Injector(request)
    for name in (*_QUESTIONS, *_WRITES):
        _replace_os_function(injector, name)
    _replace_access(injector)
    _replace_open(injector)

    def check_change(event, arguments):
        if event in _CHANGES:
            dir_fd = arguments[-1] if event != "os.truncate" else None
            injector.check(event, arguments[0], dir_fd, is_change=True)

    sys.addaudithook(check_change)
    _keep_marks(request["marks"])
    disk.RETRY_INTERVAL_S = lookup.RETRY_S = _RETRY_INTERVAL_S
    if request["runs_jobs"]:
        _fork_workers(injector)
