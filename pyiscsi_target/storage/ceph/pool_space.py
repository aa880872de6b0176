"""The free space in the pools of a cluster, taking quotas into account."""

import json
from collections.abc import Callable, Mapping
from threading import Lock
from time import monotonic
from typing import Any

_VALID_S = 5.0  # how long a cluster's `ceph df detail` report is cached, for all of its disks
_OBJECT_BYTES = 4 << 20  # the default object size of RBD images


class PoolSpace:
    """Queries and caches the free space of all pools. Thread-safe."""

    def __init__(self, ask: Callable[[], bytes]) -> None:
        """Use `ask` to get the JSON output of `ceph df detail`. That call may block."""
        self._ask = ask
        self._asking = Lock()
        self._asked_s = -_VALID_S
        self._available: Mapping[int, int] = {}

    def available_bytes(self, pool: int) -> int | None:
        """Return a pool's free space, or None if it is unknown. Blocking. Raises StorageError."""
        with self._asking:
            if monotonic() - self._asked_s >= _VALID_S:
                self._available = available_in(self._ask())
                self._asked_s = monotonic()
            return self._available.get(pool)


def available_in(report: bytes) -> dict[int, int]:
    """Return the free bytes by pool ID from a `ceph df detail` report.

    The result is empty if no manager daemon is running to collect the statistics.
    """
    found: dict[str, Any] = json.loads(report)
    if not found["stats"]["total_bytes"]:
        return {}
    return {pool["id"]: _available(pool["stats"]) for pool in found["pools"]}


def _available(pool: Mapping[str, int]) -> int:
    """Return the lowest of the free space and the remaining quotas. A quota of 0 is unlimited."""
    limits = [pool["max_avail"]]
    if quota_bytes := pool.get("quota_bytes"):
        limits.append(quota_bytes - pool["stored"])
    if quota_objects := pool.get("quota_objects"):
        limits.append((quota_objects - pool["objects"]) * _OBJECT_BYTES)
    return max(0, min(limits))
