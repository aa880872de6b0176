"""Validation options."""

from collections.abc import Sequence
from dataclasses import dataclass

from ..client import Credentials, TargetUrl

NODES_MINIMUM, NODES_MAXIMUM, NODES_DEFAULT = 2, 8, 3
_NAME_PATTERN = "iqn.2026-11.org.pyiscsi-target:validate-node-{n}"


@dataclass(frozen=True, slots=True)
class Options:
    """The settings for a validation run.

    `initiator_names` contains one name per node. `idle` asserts that no host is using the disk,
    even if it contains data. `challenge_wait_s` is how long a challenger waits for the owner to
    defend the disk (7 s on Windows), and `settle_s` is how long the target is given to detect a
    lost connection. Checks in which nodes race each other are repeated `rounds` times.
    `discovery_credentials` is for a target that has a separate CHAP secret for discovery.
    """

    url: TargetUrl
    initiator_names: tuple[str, ...] = ()
    credentials: Credentials | None = None
    idle: bool = False
    allow_writes: bool = False
    challenge_wait_s: float = 1.0
    settle_s: float = 0.2
    timeout_s: float = 10.0
    check_timeout_s: float = 120.0
    rounds: int = 5
    latency_samples: int = 500
    discovery_credentials: Credentials | None = None


def node_names(count: int, given: Sequence[str] = ()) -> tuple[str, ...]:
    """Return an iSCSI name for each node.

    `given` contains one name per node, one name for all nodes, or nothing for the default names. In
    a single name, `{n}` is replaced by the node number; without it, the nodes differ only in their
    ISIDs. Raises ValueError.
    """
    if len(given) == count:
        return tuple(given)
    if len(given) > 1:
        raise ValueError(f"{len(given)} initiator names for {count} nodes")
    pattern = given[0] if given else _NAME_PATTERN
    return tuple(pattern.replace("{n}", str(number)) for number in range(1, count + 1))
