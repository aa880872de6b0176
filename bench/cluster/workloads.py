"""The table of cluster workloads, with the conditions that each one runs under."""

from dataclasses import dataclass, replace
from enum import Enum, auto

from tests.support.storage.images import GIB, KIB, MIB

WORKING_SET_BYTES = 256 * MIB
LOG_BYTES = 64 * MIB
COPY_ARGUMENTS = f"-b {MIB} -w 100 -s -d 8"  # of `cluster_load`
RAW, VHDX, RBD = "raw", "VHDX", "RBD"
SHARES_BLOCKS = ("xfs", "btrfs")


class Disk(Enum):
    """The state of the image at the start of each run."""

    UNCACHED = auto()  # fully allocated, and evicted from the page cache
    CACHED = auto()  # fully allocated, and completely in the page cache after a host's reads
    COPIED = auto()  # evicted, and then cached by a host's copy, which has overwritten all of it
    EMPTY = auto()  # a new thin disk
    ZEROED = auto()  # a new thin disk whose first `LOG_BYTES` the initiator has zeroed and flushed


class Route(Enum):
    """What restricts the I/O of this server."""

    ANY = auto()
    NO_IO_URING = auto()  # as with Docker's default seccomp profile
    TWO_DRIVES = auto()  # another disk is on another file system, so no write runs inline
    THREADS = auto()  # `io_route = "threads"`, as on Windows, NFS, SMB and FUSE
    SLICES = auto()  # as under systemd, each server and the busy processes are in separate groups
    PRIORITY = auto()  # the same, and this server has the priority of its systemd unit


@dataclass(frozen=True)
class Storage:
    """Where the images are. Workloads with equal storage share their images."""

    image_bytes: int
    kind: str = ""  # a file system on a loop device, "ceph", or else the benchmark's directory
    snapshots: int = 0  # each run starts from the newest one
    is_sparse: bool = False  # whether there is only a little data in each block of a VHDX child
    flush_s: float = 0  # if not 0, the file system is on an emulated drive with this flush time
    seek_s: float = 0  # of the emulated drive
    mb_per_s: int = 500  # of the emulated drive
    mount_options: str = "defaults"
    empty_disk_bytes: int = 3 * GIB  # the size of a new thin disk
    # For the estimate: how long it takes to make the images, and to prepare one run.
    setup_s: float = 45
    reset_s: float = 0.4

    @property
    def shows_snapshot_cost(self) -> bool:
        """Whether tgtd can have no snapshot here, so that a VHDX without one is the reference."""
        return bool(self.snapshots) and self.kind not in SHARES_BLOCKS


LARGE = Storage(3 * GIB)  # so large that a run rarely uses a block twice
SMALL = Storage(512 * MIB, setup_s=6, reset_s=2)
# A copy gets a disk that it does not fill, because a second pass could overwrite cached data.
FOR_COPIES = Storage(LOG_BYTES, empty_disk_bytes=6 * GIB, setup_s=2, reset_s=5)
SLOW_FLUSH = Storage(256 * MIB, "ext4", flush_s=0.06)
DATA_JOURNAL = Storage(256 * MIB, "ext4", flush_s=0.03, mount_options="data=journal")
XFS = Storage(2 * GIB, "xfs", snapshots=1, setup_s=58, reset_s=1.2)
BTRFS = replace(XFS, kind="btrfs", reset_s=0.5)
EXT4 = replace(XFS, kind="ext4", reset_s=1.4)
SSD = Storage(GIB, "ext4", flush_s=0.002, setup_s=25, reset_s=0.2)
SSD_XFS = replace(SSD, kind="xfs", snapshots=1, reset_s=0.5)
HARD_DISK = Storage(GIB, "ext4", flush_s=0.008, seek_s=0.008, mb_per_s=120)
CEPH = Storage(256 * MIB, "ceph", setup_s=8, reset_s=0.2)


@dataclass(frozen=True)
class Workload:
    name: str
    title: str
    arguments: str  # of `cluster_load`
    disk: Disk = Disk.UNCACHED
    storage: Storage = LARGE
    formats: tuple[str, ...] = (RAW, VHDX)
    busy_cpus: bool = False  # whether a CPU-bound process runs for each CPU
    route: Route = Route.ANY
    duration_factor: float = 1
    preparation: str = ""  # the arguments of a run that precedes each run, and is not measured
    uses_link: bool = False  # whether the client is behind an emulated gigabit link
    # If set, a node commits to another disk, which is `{log_lun}` in the arguments. The commits
    # have a separate row with this title.
    commits_title: str = ""
    shares_disk: bool = False  # whether the log is instead the first `LOG_BYTES` of the load's disk

    @property
    def restarts_servers(self) -> bool:
        """Whether each round has new servers, so that the previous round's files can be deleted."""
        return self.storage is FOR_COPIES

    @property
    def section(self) -> str:
        """The part of the results that this workload belongs to."""
        if self.commits_title:
            return "commits"
        if self.uses_link:
            return "gigabit"
        if self.storage.shows_snapshot_cost:
            return "snapshot-cost"
        if self.storage.flush_s == SSD.flush_s:
            return "ssd-threads" if self.route is Route.THREADS else "ssd"
        if self.storage.kind and not self.storage.flush_s:
            return self.storage.kind
        return "threads" if self.route is Route.THREADS else "cluster"

    def variant(self, prefix: str, condition: str = "", **changes: object) -> Workload:
        """Return the same load under other conditions."""
        title = f"{self.title}, {condition}" if condition else self.title
        return replace(self, name=f"{prefix}-{self.name}", title=title, **changes)


_OLTP_MIX = "-b 8192 -w 30 -f"
_LOG = Workload("log", "Log: sequential 4 KiB FUA, QD 1", "-w 100 -f -s")
_NEW_LOG = _LOG.variant("new", "empty disk", disk=Disk.EMPTY, storage=SMALL)
_ZEROED_LOG = _LOG.variant(
    "zeroed",
    "zeroed first",
    arguments=f"{_LOG.arguments} -r {LOG_BYTES}",
    disk=Disk.ZEROED,
    storage=SMALL,
)
_FUA_Q1 = Workload("fua-q1", "Random 8 KiB FUA, QD 1", "-b 8192 -w 100 -f")
_FUA_Q4 = Workload("fua-q4", "Random 4 KiB FUA, QD 4", "-w 100 -f -d 4")
_CHECKPOINT = Workload(
    "checkpoint", "Checkpoint: random 8 KiB FUA, QD 32", "-b 8192 -w 100 -f -d 32"
)
_OLTP = Workload("oltp", "OLTP: random 8 KiB, 30% FUA writes, QD 32", f"{_OLTP_MIX} -d 32")
_MISS = Workload("miss-q32", "Uncached 8 KiB read, QD 32", "-b 8192 -d 32")
_MIXED = Workload("mixed", "Random 8 KiB, 30% write-back writes, QD 32", "-b 8192 -w 30 -d 32")
_SCATTERED = Workload("scattered-q32", "Scattered 8 KiB write-back, QD 32", "-b 8192 -w 100 -d 32")
_SCATTERED_Q1 = Workload("scattered-q1", "Scattered 8 KiB write-back, QD 1", "-b 8192 -w 100")
_COPY = Workload("copy", "File copy: sequential 1 MiB write-back, QD 8", COPY_ARGUMENTS)
_FUA_COPY = Workload("fua-copy", "Sequential 1 MiB FUA, QD 8", f"{COPY_ARGUMENTS} -f")
_READ = Workload("read", "Cached 4 KiB read, QD 32", "-d 32", Disk.CACHED, SMALL)
_WRITE = Workload("write", "Cached 4 KiB write-back, QD 32", "-w 100 -d 32", Disk.CACHED, SMALL)
# These have one format, because a copy to a second disk of the server would follow the OLTP mix so
# closely that it would take turns with those commits, and bypass the cache.
_AFTER_COPY = tuple(
    load.variant("copied", "after a copy", disk=Disk.COPIED, storage=SMALL, formats=(VHDX,))
    for load in (_WRITE, replace(_OLTP, title=f"Cached {_OLTP.title}"))
)
_AFTER_SNAPSHOT = (_LOG, _CHECKPOINT, _OLTP, _SCATTERED, _SCATTERED_Q1)

_CLUSTER = (
    *(_LOG, _FUA_Q4, _CHECKPOINT, _OLTP, _MISS, _MIXED),
    Workload("miss-q1", "Uncached 8 KiB read, QD 1", "-b 8192"),
    Workload("miss-64k", "Uncached 64 KiB read, QD 16", "-b 65536 -d 16"),
    Workload(
        "warm-up",
        f"8 KiB read, QD 32, {WORKING_SET_BYTES // MIB} MiB that start uncached",
        f"-b 8192 -d 32 -r {WORKING_SET_BYTES}",
        duration_factor=2,
    ),
    Workload("oltp-2", "OLTP from 2 nodes, QD 16 each", f"{_OLTP_MIX} -n 2 -d 16"),
    Workload("oltp-8", "OLTP from 8 nodes, QD 4 each", f"{_OLTP_MIX} -n 8 -d 4"),
    _OLTP.variant("container", "io_uring denied", route=Route.NO_IO_URING),
    *(
        load.variant(prefix, condition, formats=(VHDX,), busy_cpus=True, route=route)
        for prefix, condition, route in (
            ("busy", "busy CPUs", Route.ANY),
            ("slice", "busy CPUs in another slice", Route.SLICES),
            ("priority", "busy CPUs and the service's priority", Route.PRIORITY),
        )
        for load in (_LOG, _FUA_Q4)
    ),
    *(_COPY, _FUA_COPY, *_AFTER_COPY),
    _COPY.variant("busy", "busy CPUs", formats=(VHDX,), busy_cpus=True),
    _CHECKPOINT.variant("cached", "cached disk", disk=Disk.CACHED, storage=SMALL),
    *(_ZEROED_LOG, _NEW_LOG),
    _CHECKPOINT.variant("new", "empty disk", disk=Disk.EMPTY, storage=SMALL),
    *(
        load.variant("two-drives", "two drives", route=Route.TWO_DRIVES)
        for load in (_LOG, _OLTP, _WRITE)
    ),
    replace(
        _CHECKPOINT,
        name="slow-flush",
        title="Checkpoint, 60 ms flushes",
        storage=SLOW_FLUSH,
        duration_factor=2,
    ),
    replace(
        _CHECKPOINT,
        name="data-journal",
        title="Checkpoint, 30 ms flushes, ext4 with `data=journal`",
        storage=DATA_JOURNAL,
        duration_factor=2,
    ),
)
_SCAN_BYTES = 512 * KIB
_SCAN_DEPTH = 8
# A scan stops at the end of the disk, because a second pass would be cached.
_SCAN_COMMANDS = LARGE.image_bytes // _SCAN_BYTES - _SCAN_DEPTH
_SCAN_ARGUMENTS = f"-b {_SCAN_BYTES} -s -d {_SCAN_DEPTH}"
_SCAN = Workload("scan", "uncached scan", f"{_SCAN_ARGUMENTS} -c {_SCAN_COMMANDS}")
_CACHED_SCAN = Workload("cached-scan", "cached scan", _SCAN_ARGUMENTS, Disk.CACHED, SMALL)
# A copy leaves room for a log on its disk, and for the queued commands, which still complete.
_COPY_COMMANDS = (FOR_COPIES.empty_disk_bytes - LOG_BYTES) // MIB - 8
# With its final flush, the copy is the same work for a server that leaves it in the page cache.
_FLUSHED_COPY = replace(
    _COPY,
    title="copy",
    arguments=f"{_COPY.arguments} -e -c {_COPY_COMMANDS}",
    disk=Disk.EMPTY,
    storage=FOR_COPIES,
    duration_factor=2.5,
)
_FLUSHED_COMMITS = "-W"
_COPIES = (
    _FLUSHED_COPY,
    _FLUSHED_COPY.variant("flush", arguments=f"{_FLUSHED_COPY.arguments} {_FLUSHED_COMMITS}"),
)
_ONE_DISK_COPY = _FLUSHED_COPY.variant("one-disk", disk=Disk.ZEROED, shares_disk=True)


def _with_commits(load: Workload, node_count: int) -> Workload:
    """Return a load during which its only node commits, or a second node that does nothing else."""
    log_option = "-l" if node_count == 1 else "-L"
    whose = "the same node's" if node_count == 1 else "another node's"
    suffix = ""
    if load.shares_disk:
        suffix += ", one disk"
    if _FLUSHED_COMMITS in load.arguments.split():
        suffix += ", commits by write and flush"
    if load.route is Route.THREADS:
        suffix += ", thread route"
    return replace(
        load,
        name=f"commits-{load.name}-{node_count}",
        title=f"{load.title.capitalize()} during {whose} commits{suffix}",
        arguments=f"{load.arguments} -n {node_count} {log_option} {{log_lun}}",
        formats=(VHDX,),
        commits_title=f"Commits during {whose} {load.title}{suffix}",
    )


_COMMITS = (
    *(
        _with_commits(load, node_count)
        for load in (replace(_CHECKPOINT, title="checkpoint"), _SCAN)
        for node_count in (1, 2)
    ),
    _with_commits(_CACHED_SCAN, 2),
    *(_with_commits(load, node_count) for load in _COPIES for node_count in (1, 2)),
    _with_commits(_ONE_DISK_COPY, 2),
    *(
        _with_commits(load.variant("threads", route=Route.THREADS), node_count)
        for load, node_counts in (
            *((scan, (2,)) for scan in (_SCAN, _CACHED_SCAN)),
            *((copy, (1, 2)) for copy in _COPIES),
            (_ONE_DISK_COPY, (2,)),
        )
        for node_count in node_counts
    ),
)
_SCANS = tuple(
    replace(
        load,
        name=f"{load.name}-{node_count}",
        title=f"{load.title.capitalize()} from {nodes}",
        arguments=f"{load.arguments} -n {node_count}",
        formats=(VHDX,),
    )
    for load in (_SCAN, _CACHED_SCAN)
    for node_count, nodes in ((1, "one node"), (2, "two nodes"))
)
_GIGABIT = tuple(
    load.variant("gigabit", formats=(VHDX,), uses_link=True)
    for load in (
        *(_LOG, _OLTP),
        Workload("write-64k", "Random 64 KiB write-back, QD 1", "-b 65536 -w 100"),
        _COPY,
    )
)
_THREADS = (
    *(load.variant("threads", route=Route.THREADS, formats=(RAW,)) for load in (_READ, _WRITE)),
    *(
        load.variant("threads", route=Route.THREADS, formats=(VHDX,))
        for load in (_LOG, _FUA_Q4, _CHECKPOINT, _OLTP, _MISS, _COPY, *_AFTER_COPY)
    ),
)
_SLOW_SSD = tuple(
    load.variant(prefix, formats=(VHDX,), route=route)
    for prefix, route in (("ssd", Route.ANY), ("ssd-threads", Route.THREADS))
    for load in (
        *(replace(load, storage=SSD) for load in (_NEW_LOG, _ZEROED_LOG, _LOG, _CHECKPOINT, _OLTP)),
        replace(_COPY, storage=SSD),
        _OLTP.variant("xfs", "new snapshot on XFS", storage=SSD_XFS),
    )
)
_BOTH_HAVE_SNAPSHOTS = (
    *(load.variant("xfs", storage=XFS) for load in _AFTER_SNAPSHOT),
    # Unlike the other scattered writes, these make both servers write their data back.
    _SCATTERED.variant(
        "xfs-flushed",
        "a flush after 5,000",
        storage=XFS,
        arguments=f"{_SCATTERED.arguments} -F 5000",
    ),
    _SCATTERED.variant(
        "xfs-threads", "thread route", storage=XFS, formats=(VHDX,), route=Route.THREADS
    ),
    *(load.variant("btrfs", storage=BTRFS) for load in _AFTER_SNAPSHOT),
)
_SNAPSHOT_COST = (
    *(
        load.variant("cost", storage=EXT4, formats=(VHDX,))
        for load in (
            *(*_AFTER_SNAPSHOT, _FUA_Q1, _MIXED),
            _COPY,
            Workload("sequential", "Sequential 4 KiB write-back, QD 1", "-w 100 -s"),
            Workload("flushed-log", "Sequential 4 KiB, a flush after each write", "-w 100 -s -F 1"),
            Workload("flush-1", "Scattered 8 KiB, a flush after each write", "-b 8192 -w 100 -F 1"),
            Workload("flush-100", "Scattered 8 KiB, a flush after 100", "-b 8192 -w 100 -F 100"),
            # Like a guest that boots from a golden image, this returns to the same areas.
            Workload(
                "boot", "4 KiB in 128 MiB, 30% write-back, QD 8", f"-w 30 -d 8 -r {128 * MIB}"
            ),
            replace(_MISS, preparation=f"{_CHECKPOINT.arguments} -c 20000"),
            Workload(
                "fragmented",
                "Uncached 64 KiB read, QD 8, after 5,000 scattered writes",
                "-b 65536 -d 8",
                preparation=f"{_SCATTERED.arguments} -c 5000",
            ),
            _SCATTERED.variant("two-drives", "two drives", route=Route.TWO_DRIVES),
            _SCATTERED.variant("threads", "thread route", route=Route.THREADS),
        )
    ),
    *(
        load.variant("cost-ssd", "emulated SSD", storage=replace(SSD, snapshots=1), formats=(VHDX,))
        for load in (_OLTP, _OLTP.variant("threads", "thread route", route=Route.THREADS))
    ),
    _SCATTERED.variant(
        "cost-large",
        "128 GiB disk",
        storage=Storage(128 * GIB, snapshots=1, is_sparse=True),
        formats=(VHDX,),
    ),
    *(
        load.variant(
            "cost-deep", "32 snapshots", storage=replace(LARGE, snapshots=32), formats=(VHDX,)
        )
        for load in (_MISS, _READ)
    ),
)
_CEPH = tuple(
    load.variant("ceph", storage=CEPH, formats=(RBD,))
    for load in (
        *(_LOG, _CHECKPOINT, _OLTP),
        Workload("read-4k", "Random 4 KiB read, QD 32", "-d 32"),
        Workload("write-4k", "Random 4 KiB write, QD 32", "-w 100 -d 32"),
        Workload("read-1m", "Sequential 1 MiB read, QD 8", f"-b {MIB} -s -d 8"),
        Workload("write-1m", "Sequential 1 MiB write, QD 8", f"-b {MIB} -w 100 -s -d 8"),
    )
)
WORKLOADS = (
    *_CLUSTER,
    *_SCANS,
    *_COMMITS,
    *_GIGABIT,
    *_THREADS,
    *_SLOW_SSD,
    *_BOTH_HAVE_SNAPSHOTS,
    *_SNAPSHOT_COST,
    *_CEPH,
)
