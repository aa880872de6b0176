"""Control groups with CPU weights, like those that systemd creates for services and machines."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from select import select
from tempfile import mkdtemp

DEFAULT_WEIGHT = 100

_MOUNT = Path("/sys/fs/cgroup")
_SHARES_PER_WEIGHT = 1024 / DEFAULT_WEIGHT  # as systemd converts them for version 1


@contextmanager
def top_level_group(weight: int = DEFAULT_WEIGHT) -> Iterator[list[str]]:
    """Yield a prefix that runs a command in a new group. Needs root and the CPU controller."""
    is_version_2 = (_MOUNT / "cgroup.controllers").exists()
    group = Path(mkdtemp(prefix="bench-", dir=_MOUNT if is_version_2 else _MOUNT / "cpu"))
    try:
        if is_version_2:
            (group / "cpu.weight").write_text(str(weight))
        else:
            (group / "cpu.shares").write_text(str(round(weight * _SHARES_PER_WEIGHT)))
        yield ["sh", "-ec", 'echo $$ >"$0"; exec "$@"', str(group / "cgroup.procs")]
    finally:
        while members := (group / "cgroup.procs").read_text().split():
            _wait_for_exit(int(members[0]))  # the web process exits just after its server
        group.rmdir()


def _wait_for_exit(pid: int) -> None:
    with suppress(ProcessLookupError), open(os.pidfd_open(pid), "rb", buffering=0) as process:
        if not select([process], [], [], 30)[0]:
            raise TimeoutError(f"process {pid} is still in the benchmark's control group")
