"""The table of cluster workloads, with the conditions that each one runs under."""

from dataclasses import dataclass
from enum import Enum, auto

from tests.support.storage.images import GIB, MIB

WORKING_SET_BYTES = 256 * MIB
LOG_BYTES = 64 * MIB


class Disk(Enum):
    """The state of the image at the start of each run."""

    UNCACHED = auto()  # fully allocated, and evicted from the page cache
    CACHED = auto()  # fully allocated, and completely in the page cache
    EMPTY = auto()  # a new thin disk
    ZEROED = auto()  # a new thin disk whose first `LOG_BYTES` the initiator has zeroed and flushed


class Route(Enum):
    """What restricts the I/O of this server. Workloads with equal routes share their servers."""

    ANY = auto()
    NO_IO_URING = auto()  # as with Docker's default seccomp profile
    TWO_DRIVES = auto()  # another disk is on another file system, so no write runs inline
    THREADS = auto()  # each request uses a thread, as on Windows, NFS, SMB and FUSE
    SLICES = auto()  # as under systemd, each server and the busy processes are in separate groups
    PRIORITY = auto()  # the same, and this server has the priority of its systemd unit


@dataclass(frozen=True)
class Storage:
    """Where the images are. Workloads with equal storage share their images and servers."""

    image_bytes: int
    flush_s: float = 0  # if not 0, the images are on ext4 on a device with this flush time
    mount_options: str = "defaults"


LARGE = Storage(3 * GIB)  # so large that a run rarely reads a block twice
SMALL = Storage(512 * MIB)
SLOW_FLUSH = Storage(256 * MIB, 0.06)
DATA_JOURNAL = Storage(256 * MIB, 0.03, "data=journal")


@dataclass(frozen=True)
class Workload:
    name: str
    title: str
    arguments: str  # of `cluster_load`
    goal: float | None  # the minimum ratio to tgtd
    disk: Disk = Disk.UNCACHED
    storage: Storage = LARGE
    busy_cpus: bool = False  # whether a CPU-bound process runs for each CPU
    route: Route = Route.ANY
    duration_factor: int = 1


_LOG = "-w 100 -f -s"
_FUA_Q4 = "-w 100 -f -d 4"
_CHECKPOINT = "-b 8192 -w 100 -f -d 32"
_OLTP = "-b 8192 -w 30 -f"

WORKLOADS = (
    Workload("log", "log: sequential 4 KiB FUA, QD 1", _LOG, 1.1),
    Workload("fua-q4", "random 4 KiB FUA, QD 4", _FUA_Q4, 1.4),
    Workload("checkpoint", "checkpoint: random 8 KiB FUA, QD 32", _CHECKPOINT, 1.5),
    Workload("miss-q1", "uncached 8 KiB read, QD 1", "-b 8192", 1.3),
    Workload("miss-q32", "uncached 8 KiB read, QD 32", "-b 8192 -d 32", 1.3),
    Workload("miss-64k", "uncached 64 KiB read, QD 16", "-b 65536 -d 16", 1.1),
    Workload(
        "warm-up",
        f"8 KiB read, QD 32, {WORKING_SET_BYTES // MIB} MiB that start uncached",
        f"-b 8192 -d 32 -r {WORKING_SET_BYTES}",
        1.0,
        duration_factor=2,
    ),
    Workload("mixed", "uncached 8 KiB, 30% write-back writes, QD 32", "-b 8192 -w 30 -d 32", 1.0),
    Workload("oltp", "OLTP: uncached 8 KiB, 30% FUA writes, QD 32", f"{_OLTP} -d 32", 1.3),
    Workload("oltp-2", "OLTP from 2 nodes, QD 16 each", f"{_OLTP} -n 2 -d 16", 1.3),
    Workload("oltp-8", "OLTP from 8 nodes, QD 4 each", f"{_OLTP} -n 8 -d 4", 1.2),
    Workload(
        "container-oltp", "io_uring denied: OLTP", f"{_OLTP} -d 32", 1.3, route=Route.NO_IO_URING
    ),
    Workload("busy-log", "busy CPUs: log", _LOG, 1.0, busy_cpus=True),
    Workload("busy-fua-q4", "busy CPUs: random 4 KiB FUA, QD 4", _FUA_Q4, 0.85, busy_cpus=True),
    *(
        Workload(
            f"{prefix}-{name}", f"{what}: {title}", arguments, None, busy_cpus=True, route=route
        )
        for prefix, what, route in (
            ("slice", "busy CPUs in another slice", Route.SLICES),
            ("priority", "the same with the service's priority", Route.PRIORITY),
        )
        for name, title, arguments in (
            ("log", "log", _LOG),
            ("fua-q4", "random 4 KiB FUA, QD 4", _FUA_Q4),
        )
    ),
    Workload("cached-checkpoint", "cached disk: checkpoint", _CHECKPOINT, 1.0, Disk.CACHED, SMALL),
    Workload("zeroed-log", "zeroed first: log", f"{_LOG} -r {LOG_BYTES}", 1.0, Disk.ZEROED, SMALL),
    Workload("new-log", "empty disk: log", _LOG, 1.0, Disk.EMPTY, SMALL),
    Workload("new-checkpoint", "empty disk: checkpoint", _CHECKPOINT, 1.0, Disk.EMPTY, SMALL),
    *(
        Workload(f"{prefix}-{name}", f"{what}: {title}", arguments, None, disk, SMALL, route=route)
        for prefix, what, route in (
            ("two-drives", "disks on two drives", Route.TWO_DRIVES),
            ("threads", "threads only", Route.THREADS),
        )
        for name, title, arguments, disk in (
            ("log", "log", _LOG, Disk.UNCACHED),
            ("oltp", "OLTP", f"{_OLTP} -d 32", Disk.UNCACHED),
            ("write", "cached 4 KiB write-back writes, QD 32", "-w 100 -d 32", Disk.CACHED),
        )
    ),
    Workload(
        "slow-flush",
        "60 ms flushes: checkpoint",
        _CHECKPOINT,
        None,
        storage=SLOW_FLUSH,
        duration_factor=2,
    ),
    Workload(
        "data-journal",
        "30 ms flushes, ext4 with `data=journal`: checkpoint",
        _CHECKPOINT,
        None,
        storage=DATA_JOURNAL,
        duration_factor=2,
    ),
)
