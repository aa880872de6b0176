"""`python -m bench`: compare this server with tgtd, or with an older version of itself."""

import argparse
import math
import os
import shutil
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from bench import aged_disk, cached, report
from bench.cluster import workloads as cluster
from bench.cluster.runner import ClusterBenchmark
from bench.measurements import (
    bench_command,
    copy_offload,
    fio,
    hard_disk,
    image_formats,
    many_disks,
    reload_latency,
    sessions,
    slow_drive,
    snapshot_deletion,
    snapshot_pause,
    start_up,
    web_ui,
    windows_routes,
)
from bench.measurements.backup import BACKUP_FIGURES
from bench.progress import STOP_SIGNALS, Progress, log
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest, checked_out, tgtd_server, this_server, why_no_tgtd
from docs.benchmark_results import RESULTS, Tables, read_tables, system_of
from scripts.deletion import mount_points_in, temporary_directory
from tests.support.servers.server import ROOT
from tests.support.system.capabilities import MOUNTS
from tests.support.system.machine import machine, python_warning
from tests.support.system.process import Child, run_tool, tool

MEASUREMENTS = {
    **BACKUP_FIGURES,
    "digests": sessions.digests,
    "two-sessions": sessions.two_sessions,
    "idle-sessions": sessions.idle_sessions,
    "slow-lun": sessions.slow_lun,
    "slow-drive": slow_drive.slow_drive,
    "windows-routes": windows_routes.windows_routes,
    "cache-misses": windows_routes.cache_misses,
    "bench-command": bench_command.compare_with_c_client,
    "image-formats": image_formats.image_formats,
    "first-writes": image_formats.first_writes,
    "snapshot-deletion": snapshot_deletion.snapshot_deletion,
    "hard-disk-deletion": hard_disk.commits_during_deletion,
    "hard-disk-copy": hard_disk.longest_command_of_copy,
    "snapshot-pause": snapshot_pause.snapshot_pause,
    "qemu-nbd": image_formats.compare_with_qemu_nbd,
    "reload-latency": reload_latency.reload_latency,
    "start-up": start_up.start_up,
    "web-ui": web_ui.web_ui,
    "fio": fio.fio_in_a_guest,
    "many-disks": many_disks.many_disks,
    "copy-offload": copy_offload.copy_offload,
}
WORKLOADS = (*cluster.WORKLOADS, *cached.WORKLOADS)
NAMES = (*(workload.name for workload in WORKLOADS), *aged_disk.ROUTES, *MEASUREMENTS)
# What a complete run measures for RESULTS.md. Everything else runs only on request.
PUBLISHED = (
    *("log", "checkpoint", "oltp", "miss-q32", "busy-log", "copy"),
    *("copied-write", "copied-oltp", "threads-copied-write", "threads-copied-oltp"),
    *("commits-checkpoint-1", "commits-checkpoint-2", "commits-scan-1", "commits-scan-2"),
    *("commits-cached-scan-2", "commits-copy-1", "commits-copy-2", "commits-one-disk-copy-2"),
    *("commits-threads-copy-2", "commits-threads-one-disk-copy-2"),
    *("gigabit-log", "gigabit-oltp", "gigabit-write-64k", "gigabit-copy"),
    *("threads-read", "threads-write", "threads-log", "threads-oltp"),
    *("ssd-new-log", "ssd-zeroed-log", "ssd-log", "ssd-checkpoint", "ssd-oltp", "ssd-xfs-oltp"),
    *("ssd-threads-new-log", "ssd-threads-zeroed-log", "ssd-threads-log"),
    *("ssd-threads-checkpoint", "ssd-threads-oltp", "ssd-threads-xfs-oltp"),
    *("xfs-log", "xfs-checkpoint", "xfs-oltp", "xfs-scattered-q32", "xfs-scattered-q1"),
    *("xfs-flushed-scattered-q32", "xfs-threads-scattered-q32"),
    *("btrfs-log", "btrfs-checkpoint", "btrfs-oltp", "btrfs-scattered-q32", "btrfs-scattered-q1"),
    *("cost-checkpoint", "cost-oltp", "cost-scattered-q32"),
    *("cost-ssd-oltp", "cost-ssd-threads-oltp"),
    *("ceph-log", "ceph-oltp", "ceph-read-1m"),
    *("read-4k-q32", "write-4k-q32"),
    *aged_disk.ROUTES,
)
ROUNDS, SECONDS = 5, 2.0  # the least for a published ratio
CACHED_SETUP_S, CACHED_RESET_S = 15, 3.0  # for the estimate
# Results are combined in one file only if these properties of their runs are equal.
SAME_SYSTEM = ("processor", "memory", "system", "file system", "reference", "pinned to CPUs")


def arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    sections: dict[str, list[str]] = {}
    for workload in WORKLOADS:
        if workload.name in PUBLISHED:
            sections.setdefault(workload.section, []).append(workload.name)
    sections[aged_disk.SECTION] = [*aged_disk.ROUTES]
    epilog = f"Sections: {', '.join(sections)}. Names: {', '.join(NAMES)}."
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__, epilog=epilog)
    add = parser.add_argument
    add("--against", metavar="GIT_REF", help="compare with this version or checkout, not tgtd")
    add("--quick", action="store_true", help="use small images, and one round by default")
    add(
        "--only",
        action="extend",
        nargs="+",
        metavar="NAME",
        default=[],
        help="run these names, patterns such as 'cost-*', or sections of the results",
    )
    add("--cluster", action="store_true", help="run all workloads of `cluster` and `threads`")
    add("--loads", action="store_true", help="run all cached workloads")
    add(
        "--format", choices=(cluster.RAW, cluster.VHDX), help="for workloads that have both formats"
    )
    add("--rounds", type=int, help=f"default: {ROUNDS}")
    add("--seconds", type=float, default=SECONDS, help=f"of each run; default: {SECONDS:g}")
    add("--minutes", type=float, default=math.inf, help="start no measurement after this time")
    add("--server-cpus", default="", metavar="LIST", help="pin the servers")
    add("--client-cpus", default="", metavar="LIST", help="pin the clients")
    add("--directory", type=Path, help="where to put the images (a real disk)")
    add("--output", type=Path, help=f"default for published measurements: {RESULTS}")
    options = parser.parse_args(argv)
    if options.rounds is None:
        options.rounds = 1 if options.quick else ROUNDS
    if options.rounds < 1 or not options.seconds > 0:
        parser.error("--rounds and --seconds must be positive")
    only = []
    for pattern in options.only:
        found = sections.get(pattern) or [name for name in NAMES if fnmatch(name, pattern)]
        if not found:
            parser.error(f'no measurement is named "{pattern}"; --help lists the names')
        only += found
    whole_sections = ["cluster", "threads"] * options.cluster + ["cached"] * options.loads
    only += [workload.name for workload in WORKLOADS if workload.section in whole_sections]
    options.is_partial = bool(only)
    options.wanted = [name for name in NAMES if name in (only or PUBLISHED)]
    is_shortened = options.quick or options.rounds < ROUNDS or options.seconds < SECONDS
    is_published = set(only) <= set(PUBLISHED) and not (options.against or options.format)
    if options.output is None and is_published and not is_shortened:
        options.output = RESULTS
    return options


def cluster_workloads(options: argparse.Namespace) -> Iterator[cluster.Workload]:
    for workload in cluster.WORKLOADS:
        if workload.name not in options.wanted:
            continue
        if options.quick and workload.storage.image_bytes > cluster.SMALL.image_bytes:
            small = replace(workload.storage, image_bytes=cluster.SMALL.image_bytes)
            workload = replace(workload, storage=small)
        if options.format in workload.formats:
            workload = replace(workload, formats=(options.format,))
        yield workload


def aged_benchmark(
    options: argparse.Namespace, run: RunOptions, directory: Path, against: Path | None
) -> aged_disk.AgedBenchmark:
    size_bytes = aged_disk.DISK_BYTES
    if options.quick:
        size_bytes = min(size_bytes, cluster.SMALL.image_bytes)
    versions = {"this": ROOT}
    if against:
        versions[options.against] = against
    return aged_disk.AgedBenchmark(run, directory, size_bytes, versions)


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
    workloads = [workload for workload in cached.WORKLOADS if workload.name in options.wanted]
    if MEASUREMENTS.keys().isdisjoint(options.wanted) and not shutil.which("qemu-img"):
        tool("iscsi-perf")  # without either client, the images would be made for nothing
    other = directory / "other"
    with ExitStack() as stack:
        servers = [this_server("this", directory / "this", source=ROOT, pin=run.server_pin)]
        if against:
            servers.append(this_server(options.against, other, source=against, pin=run.server_pin))
        elif workloads and not options.is_alone:
            servers.append(tgtd_server(other, pin=run.server_pin))
        targets = [stack.enter_context(server) for server in servers]
        for workload in workloads:
            progress.measure(workload.name, partial(cached.compare, workload, targets, run))
        if not against:
            targets = targets[:1]
        for name in MEASUREMENTS:
            if name in options.wanted:
                progress.measure(name, partial(figures_of, name, targets, run))


def estimate(wanted: Sequence[str], run: RunOptions, uncached_s: float) -> str:
    """Return how long the run should take, judging by the set-up times on two busy cores."""
    total_s = uncached_s
    if count := sum(workload.name in wanted for workload in cached.WORKLOADS):
        total_s += CACHED_SETUP_S + count * 2 * run.rounds * (run.duration_s + CACHED_RESET_S)
    text = f"Estimated duration: {math.ceil(total_s / 60)} min"
    if others := [name for name in wanted if name in MEASUREMENTS]:
        text += f", plus the time for {', '.join(others)}"
    return text


def choose_reference(options: argparse.Namespace) -> str:
    """Return the name of the reference. If there is none, say so and keep the published results."""
    reason = None if options.against else why_no_tgtd()
    options.is_alone = reason is not None
    if reason is None:
        return options.against or "tgtd"
    log(f"{reason}, so only this server will be measured, and {RESULTS} will not be updated.")
    if not MOUNTS.is_available:
        log("Workloads that mount a file system or emulate a link need root, and will be skipped.")
    if options.output and options.output.resolve() == RESULTS.resolve():
        options.output = None
    return "none"


def earlier_results(options: argparse.Namespace, system: dict[str, str]) -> Tables:
    """Return the tables that a partial run updates. It never mixes the figures of two systems."""
    if not (options.is_partial and options.output and options.output.exists()):
        return {}
    tables = read_tables(options.output)
    recorded = system_of(tables)
    for key in SAME_SYSTEM:
        if recorded.get(key) != system[key]:
            log(
                f'{options.output} will not be updated, because its "{key}" is not "{system[key]}".'
            )
            options.output = None
            return {}
    return tables


def save(
    output: Path | None,
    earlier: Tables,
    system: dict[str, str],
    run: RunOptions,
    progress: Progress,
) -> None:
    """Replace the output file atomically, so that a full disk keeps the results so far."""
    if output is None or not progress.results:
        return
    facts = system | {"duration": f"{progress.elapsed_s / 60:.0f} min"} | system_of(earlier)
    new = report.tables_of(progress, run, facts.pop("commit"))
    temporary = output.with_name(f"{output.name}.new")
    try:
        temporary.write_text(report.document(report.merged(earlier, new, NAMES), facts), "utf-8")
        temporary.replace(output)
    except OSError as error:
        log(f"warning: cannot write {output}: {error.strerror}")
        progress.failed = True


def clean_up(directory: Path) -> None:
    """Stop and unmount what remains if a signal has arrived during a setup or a cleanup."""
    for pid in Child.alive:
        with suppress(ChildProcessError):
            if os.waitpid(pid, os.WNOHANG) == (0, 0):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
    for mounted in mount_points_in(directory):
        run_tool(["umount", "--lazy", mounted], check=False)


def main(argv: Sequence[str] | None = None) -> int:
    options = arguments(argv)
    reference = choose_reference(options)
    if warning := python_warning():
        log(f"warning: {warning}")
    run = RunOptions(options.rounds, options.seconds, options.client_cpus, options.server_cpus)
    with ExitStack() as handlers, ExitStack() as stack:
        temporary = temporary_directory(prefix="bench-", dir=options.directory)
        directory = Path(stack.enter_context(temporary)).resolve()
        stack.callback(clean_up, directory)
        system = dict(machine(directory))
        system["reference"] = reference
        system["pinned to CPUs"] = (
            f"servers: {run.server_pin or 'no'}, clients: {run.client_pin or 'no'}"
        )
        earlier = earlier_results(options, system)
        saving = partial(save, options.output, earlier, system, run)
        progress = Progress(options.wanted, 60 * options.minutes, saving)
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as with nohup
                handlers.callback(signal.signal, number, signal.signal(number, progress.interrupt))
        try:
            against = None
            if options.against:
                against = stack.enter_context(checked_out(options.against, directory / "source"))
            workloads = list(cluster_workloads(options))
            benchmark = ClusterBenchmark(run, directory, against, progress, options.is_alone)
            aged = aged_benchmark(options, run, directory, against)
            aged_names = [name for name in options.wanted if name in aged_disk.ROUTES]
            uncached_s = benchmark.estimate_s(workloads) + aged.estimate_s(aged_names)
            log(estimate(options.wanted, run, uncached_s))
            benchmark.run(workloads)
            if aged_names:
                progress.run_group(aged_names, partial(aged.run, aged_names, progress))
            if rest := [
                name for name in options.wanted[len(workloads) :] if name not in aged_names
            ]:
                progress.run_group(
                    rest, partial(run_on_cached_images, options, run, directory, against, progress)
                )
        except KeyboardInterrupt:
            progress.failed = True
    print(report.text_of(report.tables_of(progress, run, system["commit"])))
    if options.output and progress.results:
        log(f"The results are in {options.output}.")
    if progress.missing:
        log(f"To repeat what is missing, use --only {' '.join(progress.missing)}")
    if not progress.results:
        log("error: nothing was measured")
        return 1
    return int(progress.failed)


if __name__ == "__main__":
    sys.exit(main())
