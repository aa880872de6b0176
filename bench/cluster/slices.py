"""Control groups with CPU weights, like those that systemd creates for services and machines."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp

DEFAULT_WEIGHT = 100

_MOUNT = Path("/sys/fs/cgroup")
_EXIT_TIMEOUT_S = 30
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
        _wait_until_empty(group)  # the web process exits just after its server
        group.rmdir()


def _wait_until_empty(group: Path) -> None:
    deadline_s = time.monotonic() + _EXIT_TIMEOUT_S
    while members := (group / "cgroup.procs").read_text().split():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"process {members[0]} is still in the control group {group}")
        time.sleep(0.01)
