"""Run Debian's tgtd with its own control port.

tgtd ignores SIGTERM while it has targets, so it is killed. Its LUN 0 is a controller, and its disks
begin at 1.
"""

import contextlib
import socket
import time
from collections.abc import Container, Iterator, Sequence
from pathlib import Path

from tests.support.servers.server import TARGET, Server
from tests.support.system.capabilities import WRITABLE_RUN
from tests.support.system.process import child, run_tool, tool

# The caching mode page (08h) of tgtd, but with WCE=0. It cannot be read first: tgtadm only sets it.
_UNCACHED = "mode_page=8:0:18:0x10:0:0xff:0xff:0:0:0xff:0xff:0xff:0xff:0x80:0x14:0:0:0:0:0:0"


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def _control(number: int, *arguments: str | Path) -> bool:
    command = ["tgtadm", "-C", str(number), "--lld", "iscsi", *arguments]
    return run_tool(command, check=False).returncode == 0


@contextlib.contextmanager
def tgtd(
    images: Sequence[Path],
    *,
    command: Sequence[str] = (),
    uncached: Container[int] = (),
    lun_options: Sequence[str] = (),
    host: str = "127.0.0.1",
) -> Iterator[Server]:
    """Run tgtd during the block, with the images as LUN 1, 2 and so on.

    Images whose index is in `uncached` have no write cache. `lun_options` are for tgtadm.
    """
    WRITABLE_RUN.require()  # for its control socket in /run
    port = _free_port()
    number = port % 32768  # the port is unique, so this number is too
    full = [*command, tool("tgtd"), "-f", "-C", str(number), "--iscsi", f"portal={host}:{port}"]
    with child(full) as process:
        new_target = ("--op", "new", "--mode", "target", "--tid", "1", "-T", TARGET)
        deadline = time.monotonic() + 30
        # tgtd does not report when it is ready. Each attempt is a process, so this is no busy loop.
        while not _control(number, *new_target):
            if not process.running or time.monotonic() > deadline:
                raise AssertionError(f"tgtd does not answer:\n{process.output}")
        for lun, image in enumerate(images, 1):
            unit = ("--op", "new", "--mode", "logicalunit", "--tid", "1", "--lun", str(lun))
            assert _control(number, *unit, "-b", image, *lun_options), f"tgtd refuses {image}"
            if lun - 1 in uncached:
                update = ("--op", "update", *unit[2:], "--params", _UNCACHED)
                assert _control(number, *update), "tgtd keeps its cache"
        assert _control(number, "--op", "bind", "--mode", "target", "--tid", "1", "-I", "ALL")
        yield Server(process, [f"{host}:{port}"])
        if lun_options:  # a killed client would keep the lock of an RBD image for 30 s
            _control(number, "--op", "delete", "--force", "--mode", "target", "--tid", "1")
