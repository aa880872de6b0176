"""Compare the client of `pyiscsi-target bench` with one in C, on the same cached disk."""

import os
import statistics
from collections.abc import Iterator

from bench.clients import MARGIN_S
from bench.cluster.servers import LoadGenerator, ServedDisk
from bench.sampling import Figure, RunOptions
from bench.targets import IMAGE_BYTES, TargetUnderTest
from pyiscsi_target.client import Initiator, parse_url
from pyiscsi_target.load_generator.load import run
from pyiscsi_target.load_generator.workloads import LOADS, DiskInfo, Load, Measured
from tests.support.system.process import run_tool


def _arguments(load: Load) -> str:
    """Return the options with which `cluster_load` runs the same workload."""
    arguments = f"-b {load.block_bytes} -d {load.depth}"
    writes = f"-w {100 - load.read_percent}"
    for option, is_set in ((writes, load.writes), ("-f", load.fua), ("-s", load.sequential)):
        if is_set:
            arguments += f" {option}"
    return arguments


def _run_pinned(disk: DiskInfo, load: Load, options: RunOptions) -> Measured:
    cpus = os.sched_getaffinity(0)
    if options.client_pin:
        run_tool(["taskset", "-pc", options.client_pin, str(os.getpid())])
    try:
        return run(disk, load, options.duration_s, MARGIN_S)
    finally:
        os.sched_setaffinity(0, cpus)


def compare_with_c_client(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Run each workload with both clients alternately. Neither holds a reservation."""
    url = parse_url(target.url())
    disk = DiskInfo(url.portal, url.target, url.lun, 512, IMAGE_BYTES, IMAGE_BYTES, Initiator())
    served = ServedDisk(target.server, target.first_lun, target.images[0])
    generator = LoadGenerator(target.directory, options.client_pin, reserves=False)
    for load in LOADS:
        total = Measured()
        ratios = []
        for _ in range(options.rounds):
            target.warm_cache()
            ours = _run_pinned(disk, load, options)
            target.warm_cache()
            theirs = generator.run(served, _arguments(load), options.duration_s)
            ratios.append(ours.per_second / theirs.operations_per_s)
            total.merge(ours)
        yield Figure(
            f"{load.title}, relative to a C client",
            f"{statistics.median(ratios):.2f}x ({min(ratios):.2f} to {max(ratios):.2f}),"
            f" {total.per_second:.0f} IOPS, {total.cpu_s / total.elapsed_s:.0%} of a CPU",
        )
