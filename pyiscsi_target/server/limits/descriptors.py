"""The limit on open files (file descriptors), and how many connections it allows."""

import contextlib
import os
import sys

try:
    import resource
except ImportError:  # Windows
    resource = None  # type: ignore[assignment]

# Descriptors that are kept free for state files, reopened disks, snapshots, the control socket and
# metrics.
RESERVED = 128
_FOR_SERVER = 32  # descriptors for the server itself and a few initiators
_FOR_SERVER_MIN = 18  # descriptors for the server and one initiator, with none to spare
_PER_IMAGE = 2  # the most descriptors that one image needs
CONNECTIONS_MAX = 4096
SELECT_MAX = 512  # sockets that an event loop can watch on Windows
_OPEN = "/dev/fd"


def raise_limit() -> None:
    """Raise the soft limit (often 1024) to the hard limit."""
    if resource is None:
        return
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS rejects this if the hard limit is infinite.
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def room_for_connections(connections: int) -> int:
    """Return how many connections the limit on open files allows, counting the open ones."""
    if resource is None:
        return SELECT_MAX - RESERVED
    if not os.path.isdir(_OPEN):
        return CONNECTIONS_MAX
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    others = _open_descriptors() - connections
    return max(1, min(CONNECTIONS_MAX, soft - others - min(RESERVED, soft // 4)))


def descriptor_shortage(disks: int, in_chains: int) -> str | None:
    """Return why the hard limit is too low to serve this many disks, or None if it suffices.

    `in_chains` is the number of descriptors that the open images and their parents will take.
    """
    if resource is None:
        return None
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = max(_FOR_SERVER + _PER_IMAGE * disks, _FOR_SERVER_MIN + in_chains)
    if limit == resource.RLIM_INFINITY or needed <= limit:
        return None
    return (
        f"{disks} disks need {needed} open files with their snapshots, but the limit is {limit};"
        f" raise it to at least {needed + RESERVED} (ulimit -Hn, systemd's LimitNOFILE= or docker's"
        " --ulimit nofile=)"
    )


def _open_descriptors() -> int:
    """Count this process's descriptors. Linux 6.2 and later report the count without a listing."""
    known = os.stat(_OPEN).st_size if sys.platform == "linux" else 0
    return known or len(os.listdir(_OPEN))
