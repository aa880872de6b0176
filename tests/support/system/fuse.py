"""A real FUSE file system that passes the files of one directory through. This needs root.

It behaves like libfuse's `passthrough_ll`, and records which thread made each request.
"""

import ctypes
import errno
import os
import signal
import struct
import subprocess
import sys
import time
from contextlib import contextmanager
from uuid import UUID

NAMES = {
    1: "lookup", 3: "getattr", 4: "setattr", 14: "open", 15: "read", 16: "write", 17: "statfs",
    18: "release", 20: "fsync", 25: "flush", 26: "init", 34: "access", 46: "lseek",
}  # fmt: skip
_WITHOUT_REPLY = {2, 36, 42}  # forget, interrupt, batch forget
_WRITEBACK_CACHE, _BIG_WRITES, _DIRECT_IO, _SETS_SIZE = 1 << 16, 1 << 5, 1, 1 << 3
_MAX_WRITE = 128 * 1024
SPARED_BTRFS = UUID("0f6f3c1e-5d0b-4c57-9a53-7b1f2d8e4a60")
_BTRFS_UUID_OFFSET = 32  # in each superblock and tree block


class Passthrough:
    """The request handlers. A node's ID is its descriptor plus one; 1 is the root."""

    def __init__(self, source, writeback, write_delay_s):
        self.source, self.writeback = source, writeback
        self.write_delay_s = write_delay_s
        self.files = {}

    def _attributes(self, fd):
        status = os.fstat(fd) if fd else os.stat(self.source)
        numbers = fd + 1, status.st_size, status.st_blocks
        return struct.pack("3Q36x2I20x", *numbers, status.st_mode, 1)

    def init(self, fd, body):
        flags = _BIG_WRITES | (_WRITEBACK_CACHE if self.writeback else 0)
        return struct.pack("4I4xI40x", 7, 31, _MAX_WRITE, flags, _MAX_WRITE)

    def lookup(self, fd, body):
        name = os.fsdecode(body.rstrip(b"\0"))
        if name not in self.files:
            self.files[name] = os.open(os.path.join(self.source, name), os.O_RDWR)
        return struct.pack("Q32x", self.files[name] + 1) + self._attributes(self.files[name])

    def getattr(self, fd, body):
        return bytes(16) + self._attributes(fd)

    def setattr(self, fd, body):
        valid, size = struct.unpack_from("I12xQ", body)
        if valid & _SETS_SIZE:
            os.ftruncate(fd, size)
        return self.getattr(fd, body)

    def open(self, fd, body):
        return struct.pack("8xI4x", 0 if self.writeback else _DIRECT_IO)

    def read(self, fd, body):
        offset, length = struct.unpack_from("8xQI", body)
        return os.pread(fd, length, offset)

    def write(self, fd, body):
        time.sleep(self.write_delay_s)
        (offset,), data = struct.unpack_from("8xQ", body), body[40:]
        if self._rejects(offset, data):
            raise OSError(errno.EIO, "rejected")
        return struct.pack("I4x", os.pwrite(fd, data, offset))

    def _rejects(self, offset, data):
        """Return whether `reject_writes` applies."""
        try:
            start = int(os.readlink(f"{self.source}.rejects"))
        except FileNotFoundError:
            return False
        return offset >= start and not data.startswith(SPARED_BTRFS.bytes, _BTRFS_UUID_OFFSET)

    def lseek(self, fd, body):
        return struct.pack("Q", os.lseek(fd, *struct.unpack_from("8xQI", body)))

    def statfs(self, fd, body):
        return struct.pack("5Q3I28x", *[1 << 20] * 5, 4096, 255, 4096)

    def flush(self, fd, body):
        return b""

    release = flush
    access = flush  # optional on Linux, but not on gVisor

    def fsync(self, fd, body):
        return b""


def _serve(source, mounted, log_path, writeback, write_delay_s):
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
    if ctypes.CDLL(None).mount(b"test", os.fsencode(mounted), b"fuse", 0, options):
        return
    print("mounted", flush=True)
    handlers = Passthrough(source, writeback == "True", float(write_delay_s))
    with open(log_path, "a", buffering=1) as log:
        while True:
            request = os.read(device, 2 * _MAX_WRITE)
            opcode, unique, node, thread = struct.unpack_from("4xIQQ8xI", request)
            if opcode in _WITHOUT_REPLY:
                continue
            print(thread, NAMES.get(opcode, opcode), file=log)
            error, reply = errno.ENOSYS, b""
            if opcode in NAMES:
                try:
                    error, reply = 0, getattr(handlers, NAMES[opcode])(node - 1, request[40:])
                except OSError as failure:
                    error = failure.errno or errno.EIO
            os.write(device, struct.pack("IiQ", 16 + len(reply), -error, unique) + reply)


@contextmanager
def fuse_mount(source, *, writeback, write_delay_s=0):
    """Mount the directory next to itself. Yields the mount point and `requests`.

    `requests(thread)` returns the names of all requests from this native thread ID so far.
    """
    from tests.support.system.capabilities import FUSE  # the daemon does not need pytest

    FUSE.require()
    mounted, log = source.with_suffix(".fuse"), source.with_suffix(".log")
    mounted.mkdir()
    log.touch()

    def requests(thread):
        lines = (line.split() for line in log.read_text().splitlines())
        return [name for caller, name in lines if int(caller) == thread]

    command = [
        sys.executable,
        "-I",
        __file__,
        source,
        mounted,
        log,
        str(writeback),
        str(write_delay_s),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as daemon:
        assert daemon.stdout is not None
        assert daemon.stdout.readline() == b"mounted\n"
        mounted.with_suffix(".pid").write_text(str(daemon.pid))
        try:
            yield mounted, requests
        finally:
            subprocess.run(["umount", "--lazy", mounted], check=True)
            daemon.kill()


@contextmanager
def hanging(mounted):
    """Make every call on a `fuse_mount` wait until the end of the block."""
    daemon = int(mounted.with_suffix(".pid").read_text())
    os.kill(daemon, signal.SIGSTOP)
    try:
        os.waitpid(daemon, os.WUNTRACED)
        yield
    finally:
        os.kill(daemon, signal.SIGCONT)


def reject_writes(source, start):
    """Fail the writes of a `fuse_mount` from offset `start` on, or none if that is None.

    The metadata of a Btrfs with the UUID `SPARED_BTRFS` is always written.
    """
    link = source.with_name(f"{source.name}.rejects")
    link.unlink(missing_ok=True)
    if start is not None:
        link.symlink_to(str(start))


if __name__ == "__main__":
    _serve(*sys.argv[1:])
