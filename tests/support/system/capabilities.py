"""What a test may need from the machine. Each capability is detected by trying it once.

A user ID proves nothing: root in a container cannot mount, and a sandbox such as gVisor lacks
features of Linux. A test declares `@needs(CHOWN)`, and a helper calls `MOUNTS.require()`.

The probes do not use the package, so that a bug in it cannot skip the tests that would find it.
"""

import ctypes
import errno
import functools
import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import pytest

from scripts.deletion import temporary_directory
from tests.support.system.process import run_tool, tool

CANNOT = "this user or system cannot"
_NOBODY = 65534
_MIB = 1 << 20
_BYTES_RECEIVED = slice(128, 136)  # in Linux's tcp_info


def missing_capability(action: str) -> NoReturn:
    """Skip the test. If root passes `--require-tools`, `conftest.py` makes this a failure."""
    pytest.skip(f"{CANNOT} {action}")


@dataclass
class Capability:
    """Something that only some users, kernels or file systems can do."""

    action: str
    """Completes the sentence that starts with `CANNOT`."""
    probe: Callable[[Path], bool]
    """Tries the action on an empty temporary file. An `OSError` counts as False."""

    @functools.cached_property
    def is_available(self) -> bool:
        if sys.platform != "linux":
            return False
        with temporary_directory(prefix="probe-") as directory:
            file = Path(directory, "file")
            file.touch()
            try:
                return self.probe(file)
            except OSError:
                return False

    def require(self) -> None:
        """Skip the test unless the capability is available."""
        if not self.is_available:
            missing_capability(self.action)


def needs(*capabilities: Capability) -> pytest.MarkDecorator:
    """Return a marker that requires the capabilities before any fixture is set up."""
    return pytest.mark.needs(*capabilities)


def _succeeds(*command: str | Path) -> bool:
    return run_tool(command, check=False).returncode == 0


# Privileges


def _changes_owner(file: Path) -> bool:
    os.chown(file, 1234, _NOBODY)
    file.chmod(0o600)
    file.write_bytes(b"still writable")
    return file.stat().st_uid == 1234


def _changes_user(_: Path) -> bool:
    return _succeeds(
        "setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups", "true"
    )


def _ignores_modes(file: Path) -> bool:
    file.chmod(0)
    return file.read_bytes() == b""


def _writes_to_run(_: Path) -> bool:
    with tempfile.TemporaryFile(dir="/run"):
        return True


def _captures_packets(_: Path) -> bool:
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW):
        return True


def _mounts(file: Path) -> bool:
    return _succeeds("unshare", "--mount", tool("mount"), "-t", "tmpfs", "none", file.parent)


def _manages_loop_device(file: Path) -> bool:
    os.truncate(file, _MIB)
    done = run_tool(["losetup", "--find", "--show", file], check=False)
    if done.returncode:
        return False
    device = done.stdout.strip()
    try:
        return _succeeds("losetup", "--set-capacity", device)  # only this needs CAP_SYS_ADMIN
    finally:
        run_tool(["losetup", "--detach", device])


def _mounts_fuse(file: Path) -> bool:
    options = "fd=3,rootmode=40000,user_id=0,group_id=0"
    script = f'mount --internal-only --no-mtab -t fuse -o {options} none "$0" 3<>/dev/fuse'
    return _succeeds("unshare", "--mount", "sh", "-c", script, file.parent)


def _creates_network(_: Path) -> bool:
    if not _succeeds("unshare", "--net", "true"):
        return False  # installing `ip` would not help
    return _succeeds("unshare", "--net", tool("ip"), "link", "add", "lan", "up", "type", "bridge")


def _creates_namespaces(_: Path) -> bool:
    return NETWORKS.is_available and _succeeds("unshare", "--pid", "--fork", "--mount-proc", "true")


CHOWN = Capability("create files for another user", _changes_owner)
SETUID = Capability("run commands as another user", _changes_user)
DAC_OVERRIDE = Capability("ignore file permissions", _ignores_modes)
WRITABLE_RUN = Capability("write to /run", _writes_to_run)
PACKET_CAPTURE = Capability("capture packets", _captures_packets)
MOUNTS = Capability("mount file systems", _mounts)
LOOP_DEVICES = Capability("manage loop devices", _manages_loop_device)
FUSE = Capability("mount FUSE file systems", _mounts_fuse)
NETWORKS = Capability("create private networks", _creates_network)
NAMESPACES = Capability("create mount, network and PID namespaces", _creates_namespaces)


# Features of the kernel and of the temporary directory's file system


def _punches_holes(file: Path) -> bool:
    file.write_bytes(b"a" * 2 * _MIB)
    if not _succeeds("fallocate", "--punch-hole", f"--length={_MIB}", file):
        return False
    with file.open("rb") as opened:
        return os.lseek(opened.fileno(), 0, os.SEEK_DATA) == _MIB


def _reports_reserved_ranges(file: Path) -> bool:
    from pyiscsi_target.storage.file.allocation import can_anchor
    from pyiscsi_target.storage.file.file_system import is_copy_on_write

    with file.open("rb") as opened:
        return can_anchor(opened.fileno(), file.parent) and not is_copy_on_write(opened.fileno())


def _copies_ranges(file: Path) -> bool:
    copy = getattr(ctypes.CDLL(None), "copy_file_range", None)  # some builds of Python lack it
    if copy is None:
        return False
    file.write_bytes(b"a")
    with file.open("rb") as source, file.with_name("copy").open("wb") as target:
        return copy(source.fileno(), None, target.fileno(), None, ctypes.c_size_t(1), 0) == 1


def _creates_unnamed_file(file: Path) -> bool:
    if not hasattr(os, "O_TMPFILE"):
        return False
    os.close(os.open(file.parent, os.O_TMPFILE | os.O_RDWR))
    return True


def _reports_creation_time(file: Path) -> bool:
    return run_tool(["stat", "--format=%W", file]).stdout.strip() != "0"


def _reports_mount_id(file: Path) -> bool:
    with file.open("rb") as opened:
        return b"mnt_id:" in Path(f"/proc/self/fdinfo/{opened.fileno()}").read_bytes()


def _reads_acl(file: Path) -> bool:
    try:
        os.getxattr(file, "system.posix_acl_access")
    except OSError as error:
        return error.errno == errno.ENODATA
    return True


def _locks_null_device(_: Path) -> bool:
    with open(os.devnull, "wb") as device:
        os.lockf(device.fileno(), os.F_TEST, 0)
    return True


def _counts_tcp_bytes(_: Path) -> bool:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
    ):
        sender.sendall(b"a")
        receiver.recv(1)
        info = receiver.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED.stop)
    return any(info[_BYTES_RECEIVED])


def _counts_context_switches(_: Path) -> bool:
    import resource  # not on Windows

    sleeps = 20
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    for _sleep in range(sleeps):
        time.sleep(0.001)
    # A thread that is preempted for a whole sleep does not switch voluntarily.
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before >= sleeps // 2


def _reports_socket_owners(_: Path) -> bool:
    sock_diag = 4
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, sock_diag):
        return True


HOLES = Capability("punch and find holes in temporary files", _punches_holes)
ANCHORS = Capability("reserve ranges of temporary files, and find them", _reports_reserved_ranges)
COPY_FILE_RANGE = Capability("use copy_file_range", _copies_ranges)
UNNAMED_FILES = Capability("create files with O_TMPFILE", _creates_unnamed_file)
CREATION_TIMES = Capability("report when a file was created", _reports_creation_time)
MOUNT_IDS = Capability("report the mount of an open file", _reports_mount_id)
ACLS = Capability("use POSIX ACLs", _reads_acl)
QEMU_LOCKS = Capability("lock /dev/null, so QEMU ignores all locks", _locks_null_device)
TCP_COUNTERS = Capability("report byte counts in TCP_INFO", _counts_tcp_bytes)
SOCKET_OWNERS = Capability("report the owner of a socket", _reports_socket_owners)
CONTEXT_SWITCHES = Capability("count a thread's context switches", _counts_context_switches)
