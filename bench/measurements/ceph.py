"""Compare a disk in Ceph with `rbd bench`, which uses the same image without iSCSI."""

import re
import resource
import statistics
from collections.abc import Iterator
from pathlib import Path

from bench.clients import Client, Load, perf_random, perf_sequential, qemu_write
from bench.sampling import Figure, RunOptions, Sample, measure
from bench.targets import TargetUnderTest
from scripts.deletion import temporary_directory
from tests.support.ceph.cluster import CephCluster, running_ceph
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import KIB, MIB

IMAGE = "bench"
IMAGE_BYTES = 256 * MIB
LOADS: tuple[tuple[str, str, Client, int, int], ...] = (
    ("4 KiB random read, QD 32", "read", perf_random, 4 * KIB, 32),
    ("4 KiB write, QD 32", "write", qemu_write, 4 * KIB, 32),
    ("1 MiB read, QD 8", "read", perf_sequential, MIB, 8),
    ("1 MiB write, QD 8", "write", qemu_write, MIB, 8),
)


def _rbd_bench(cluster: CephCluster, verb: str, load: Load, count: int, pattern: str) -> Sample:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    output = cluster.rbd(
        *("bench", "--rbd_cache=false", "--io-type", verb, "--io-pattern", pattern),
        *("--io-size", str(load.block_bytes), "--io-threads", str(load.depth)),
        *("--io-total", str(count * load.block_bytes), IMAGE),
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    operations_per_s = float(re.findall(r"ops/sec: ([\d.]+)", output)[-1])
    return Sample(operations_per_s, cpu_s * 1e6 / count, 0)


def compare_with_rbd_bench(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Measure throughput and the CPU time per request, relative to `rbd bench`."""
    with temporary_directory(dir=target.directory) as temporary:
        directory = Path(temporary)
        (directory / "ceph").mkdir()
        with running_ceph(directory / "ceph") as cluster:
            cluster.rbd("create", IMAGE, "--size", f"{IMAGE_BYTES}B")
            fill = Load(MIB, 8, 0)
            _rbd_bench(cluster, "write", fill, IMAGE_BYTES // MIB, "seq")
            for title, verb, client, block_bytes, depth in LOADS:
                load = options.load(block_bytes, depth)
                pattern = "rand" if client is perf_random else "seq"
                pairs = []
                for _ in range(options.rounds):
                    ours = _measure_over_iscsi(target, cluster, directory, client, load)
                    count = max(round(ours.operations_per_s * options.duration_s), depth)
                    pairs.append((ours, _rbd_bench(cluster, verb, load, count, pattern)))
                yield _figure(title, pairs)


def _measure_over_iscsi(
    target: TargetUnderTest, cluster: CephCluster, directory: Path, client: Client, load: Load
) -> Sample:
    """Run the load on a temporary server, because only one client may have the image open."""
    setup = Setup({"disk": {"path": f"rbd:rbd/{IMAGE}"}}, server={"ceph_conf": cluster.conf})
    with serving(setup, directory, command=target.prefix, source=target.source) as server:
        served = TargetUnderTest(target.name, server, 0, (), source=target.source)
        return measure(served, client, load)


def _figure(title: str, pairs: list[tuple[Sample, Sample]]) -> Figure:
    throughput = statistics.median(a.operations_per_s / b.operations_per_s for a, b in pairs)
    cpu = statistics.median(a.cpu_us / b.cpu_us for a, b in pairs)
    ours_us, theirs_us = (
        statistics.median(one.cpu_us for one in side) for side in zip(*pairs, strict=True)
    )
    return Figure(
        f"Ceph disk: {title}, relative to `rbd bench`",
        f"{throughput:.2f}x, with {cpu:.1f}x the CPU ({ours_us:.0f} to {theirs_us:.0f} us)",
    )
