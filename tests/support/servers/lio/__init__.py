"""The Linux kernel's iSCSI target (LIO), in a QEMU guest. See `run`."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.servers.server import Server
from tests.support.system.process import child

START_S = 600  # without KVM, on a busy machine


@contextlib.contextmanager
def lio(directory: Path) -> Iterator[tuple[Server, Sequence[str]]]:
    """Run the target during the block, with one disk at LUN 0.

    Also yields a command prefix that runs a program in the target's network.
    """
    with child([Path(__file__).with_name("run"), directory], merge=True) as process:
        process.wait_for_line("is ready", timeout_s=START_S)
        enter = ["nsenter", "--preserve-credentials", "--user", "--net", f"--target={process.pid}"]
        yield Server(process, ["192.0.2.15:3260"]), enter
