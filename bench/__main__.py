"""`python -m bench`: compare this server with tgtd, or with an older version of itself."""

import argparse
import math
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench import cached, report
from bench.cluster import workloads as cluster
from bench.cluster.runner import FORMATS, ClusterBenchmark
from bench.measurements import (
    ceph,
    copy_offload,
    fio,
    group_commit,
    image_formats,
    many_disks,
    null_responder,
    reload_latency,
    sessions,
    slow_drive,
    snapshot_deletion,
    snapshot_pause,
    snapshots,
    start_up,
    web_ui,
    windows_routes,
)
from bench.measurements.backup import BACKUP_FIGURES
from bench.progress import Progress, log
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest, checked_out, tgtd_server, this_server
from scripts.deletion import temporary_directory
from tests.support.servers.server import ROOT
from tests.support.system.machine import machine, python_warning

MEASUREMENTS = {
    **BACKUP_FIGURES,
    "group-commit": group_commit.group_commit,
    "digests": sessions.digests,
    "two-sessions": sessions.two_sessions,
    "idle-sessions": sessions.idle_sessions,
    "slow-initiator": sessions.slow_initiator,
    "slow-lun": sessions.slow_lun,
    "slow-drive": slow_drive.slow_drive,
    "windows-routes": windows_routes.windows_routes,
    "cache-misses": windows_routes.cache_misses,
    "null-responder": null_responder.compare_with_null_responder,
    "image-formats": image_formats.image_formats,
    "first-writes": image_formats.first_writes,
    "snapshots": snapshots.snapshots,
    "snapshot-deletion": snapshot_deletion.snapshot_deletion,
    "snapshot-pause": snapshot_pause.snapshot_pause,
    "qemu-nbd": image_formats.compare_with_qemu_nbd,
    "reload-latency": reload_latency.reload_latency,
    "start-up": start_up.start_up,
    "web-ui": web_ui.web_ui,
    "ceph": ceph.compare_with_rbd_bench,
    "fio": fio.fio_in_a_guest,
    "many-disks": many_disks.many_disks,
    "copy-offload": copy_offload.copy_offload,
}
# This builds and boots a guest, and without KVM it measures only the emulator.
ON_REQUEST = {"fio"}
ROUNDS = 3
RESULTS = ROOT / "bench" / "RESULTS.md"


def arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    cluster_names = [workload.name for workload in cluster.WORKLOADS]
    cached_names = [workload.name for workload in cached.WORKLOADS]
    names = [*cluster_names, *cached_names, *MEASUREMENTS]
    parser = argparse.ArgumentParser(
        prog="python -m bench", description=__doc__, epilog=f"Names: {', '.join(names)}"
    )
    add = parser.add_argument
    add("--against", metavar="GIT_REF", help="compare with this version or checkout, not tgtd")
    add("--quick", action="store_true", help="use small images, and one round by default")
    add("--only", action="extend", nargs="+", choices=names, metavar="NAME", default=[])
    add("--cluster", action="store_true", help="run only the cluster workloads")
    add("--loads", action="store_true", help="run only the cached workloads")
    add("--format", choices=FORMATS, help="run the cluster workloads on this format only")
    add("--rounds", type=int, help=f"default: {ROUNDS}")
    add("--seconds", type=float, default=1.0, help="duration of each run")
    add("--minutes", type=float, default=math.inf, help="start no measurement after this time")
    add("--server-cpus", default="", metavar="LIST", help="pin the servers")
    add("--client-cpus", default="", metavar="LIST", help="pin the clients")
    add("--directory", type=Path, help="where to put the images (a real disk)")
    add("--output", type=Path, help=f"default for a complete run: {RESULTS}")
    options = parser.parse_args(argv)
    if options.rounds is None:
        options.rounds = 1 if options.quick else ROUNDS
    if options.rounds < 1 or not options.seconds > 0:
        parser.error("--rounds and --seconds must be positive")
    only = options.only + cluster_names * options.cluster + cached_names * options.loads
    options.wanted = [name for name in names if name in only] or [
        name for name in names if name not in ON_REQUEST
    ]
    if options.output is None and not (options.quick or only or options.against or options.format):
        options.output = RESULTS
    return options


def cluster_workloads(options: argparse.Namespace) -> list[cluster.Workload]:
    return [
        replace(workload, storage=cluster.SMALL)
        if options.quick and workload.storage == cluster.LARGE
        else workload
        for workload in cluster.WORKLOADS
        if workload.name in options.wanted
    ]


def figures_of(name: str, targets: Sequence[TargetUnderTest], run: RunOptions) -> Iterator[Figure]:
    for target in targets:
        for figure in MEASUREMENTS[name](target, run):
            title = figure.title if len(targets) == 1 else f"{target.name}: {figure.title}"
            yield replace(figure, title=title)


def run_on_cached_images(
    options: argparse.Namespace,
    run: RunOptions,
    directory: Path,
    against: Path | None,
    progress: Progress,
) -> None:
    """Run the cached workloads and the other measurements, which share a pair of servers."""
    with (
        this_server("this", directory / "this", source=ROOT, pin=run.server_pin) as ours,
        this_server(options.against, directory / "other", source=against, pin=run.server_pin)
        if against
        else tgtd_server(directory / "other", pin=run.server_pin) as theirs,
    ):
        for workload in cached.WORKLOADS:
            if workload.name in options.wanted:
                if against:  # the goals are relative to tgtd
                    workload = replace(workload, goal=None)
                compare = partial(cached.compare, workload, (ours, theirs), run)
                progress.measure(workload.name, compare)
        targets = (ours, theirs) if against else (ours,)
        fewer = replace(run, rounds=measurement_rounds(run.rounds))
        for name in MEASUREMENTS:
            if name in options.wanted:
                progress.measure(name, partial(figures_of, name, targets, fewer))


def measurement_rounds(workload_rounds: int) -> int:
    """Return the rounds of the other measurements, which take much longer than a workload."""
    return max(1, workload_rounds - 2)


def conditions(options: argparse.Namespace) -> str:
    servers, clients = options.server_cpus or "any", options.client_cpus or "any"
    return (
        "The servers run alternately, and each ratio is the median of the rounds."
        f" Rounds of {options.seconds:g} s: {options.rounds} for each workload,"
        f" {measurement_rounds(options.rounds)} for the other measurements. QD is the queue depth."
        f" Server CPUs: {servers}. Client CPUs: {clients}."
    )


def save(options: argparse.Namespace, system: dict[str, str], progress: Progress) -> None:
    """Replace the output file atomically, so that a full disk keeps the results so far."""
    if options.output is None or not progress.results:
        return
    system = system | {"duration": f"{progress.elapsed_s / 60:.0f} min"}
    text = report.document(conditions(options), system, report.sections(progress, options.against))
    temporary = options.output.with_name(f"{options.output.name}.new")
    try:
        temporary.write_text(text, "utf-8")
        temporary.replace(options.output)
    except OSError as error:
        log(f"warning: cannot write {options.output}: {error.strerror}")
        progress.failed = True


def main(argv: Sequence[str] | None = None) -> int:
    options = arguments(argv)
    if warning := python_warning():
        log(f"warning: {warning}")
    run = RunOptions(options.rounds, options.seconds, options.client_cpus, options.server_cpus)
    with ExitStack() as stack:
        temporary = temporary_directory(prefix="bench-", dir=options.directory)
        directory = Path(stack.enter_context(temporary)).resolve()
        against = None
        if options.against:
            against = stack.enter_context(checked_out(options.against, directory / "source"))
        system = dict(machine(directory))
        progress = Progress(options.wanted, 60 * options.minutes, partial(save, options, system))
        formats = [options.format] if options.format else list(FORMATS)
        workloads = cluster_workloads(options)
        try:
            ClusterBenchmark(run, directory, formats, against, progress).run(workloads)
            if rest := options.wanted[len(workloads) :]:
                progress.run_group(
                    rest, partial(run_on_cached_images, options, run, directory, against, progress)
                )
        except KeyboardInterrupt:
            progress.failed = True
    for title, text in report.sections(progress, options.against).items():
        print(f"{title}\n\n{text}\n")
    return int(progress.failed)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers and unmount
    sys.exit(main())
