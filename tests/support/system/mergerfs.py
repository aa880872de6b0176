"""Debian's mergerfs without a page cache, as home servers use it. This needs root."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.system.capabilities import FUSE
from tests.support.system.process import child, run_tool, tool


@contextmanager
def mergerfs(branch: Path, mounted: Path, *more_options: str) -> Iterator[Path]:
    """Mount a pool of the one directory `branch` at the new directory `mounted`."""
    FUSE.require()
    mounted.mkdir()
    options = ",".join(["cache.files=off", "minfreespace=0", *more_options])
    with child([tool("mergerfs"), "-f", "-o", options, branch, mounted]) as daemon:
        while not os.path.ismount(mounted):
            assert daemon.running, daemon.output
            time.sleep(0.01)
        try:
            yield mounted
        finally:
            run_tool(["umount", "--lazy", mounted])
