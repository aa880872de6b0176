"""`python -m bench`: compare this server with tgtd, or with an older version of itself."""

import argparse
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from bench import cached, cluster
from bench.backup import BACKUP_FIGURES
from bench.cached import CachedWorkload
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
    web_ui,
)
from bench.report import Paired, document, figure_table, paired_table
from bench.sampling import Figure, RunOptions, Sample, measure
from bench.targets import TargetUnderTest, checked_out, tgtd_server, this_server
from tests.support.servers.server import ROOT
from tests.support.storage.images import GIB
from tests.support.system.machine import python_warning

ALL_FIGURES = {
    **BACKUP_FIGURES,
    "group-commit": group_commit.group_commit,
    "digests": sessions.digests,
    "two-sessions": sessions.two_sessions,
    "idle-sessions": sessions.idle_sessions,
    "slow-initiator": sessions.slow_initiator,
    "slow-lun": sessions.slow_lun,
    "null-responder": null_responder.compare_with_null_responder,
    "image-formats": image_formats.image_formats,
    "first-writes": image_formats.first_writes,
    "qemu-nbd": image_formats.compare_with_qemu_nbd,
    "reload-latency": reload_latency.reload_latency,
    "web-ui": web_ui.web_ui,
    "ceph": ceph.compare_with_rbd_bench,
    "fio": fio.fio_in_a_guest,
    "many-disks": many_disks.many_disks,
    "copy-offload": copy_offload.copy_offload,
}
RESULTS = ROOT / "bench" / "RESULTS.md"


def arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    workloads = [workload.name for workload in cluster.WORKLOADS]
    loads = [workload.name for workload in cached.WORKLOADS]
    names = [*workloads, *loads, *ALL_FIGURES]
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--against", metavar="GIT_REF", help="compare with this version, not tgtd")
    parser.add_argument("--quick", action="store_true", help="run one short round")
    parser.add_argument("--only", action="append", choices=names, metavar="NAME", default=[])
    parser.add_argument("--cluster", action="store_true", help="run only the cluster workloads")
    parser.add_argument("--loads", action="store_true", help="run only the cached workloads")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each run")
    parser.add_argument(
        "--minutes", type=float, default=30.0, help="skip the measurements that would start later"
    )
    parser.add_argument("--server-cpus", default="", metavar="LIST", help="pin the servers")
    parser.add_argument("--client-cpus", default="", metavar="LIST", help="pin the clients")
    parser.add_argument("--directory", type=Path, help="where to put the images (a real disk)")
    parser.add_argument("--output", type=Path, help=f"default for a complete run: {RESULTS}")
    options = parser.parse_args(argv)
    if options.quick:
        options.rounds, options.seconds = 1, 1.0
    options.only += workloads * options.cluster + loads * options.loads
    options.wanted = options.only or names
    if options.output is None and not (options.quick or options.only or options.against):
        options.output = RESULTS
    return options


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def cluster_sections(
    options: argparse.Namespace, run: RunOptions, directory: Path, against: Path | None
) -> dict[str, str]:
    workloads = [workload for workload in cluster.WORKLOADS if workload.name in options.wanted]
    if not workloads:
        return {}
    engines = [*cluster.ENGINES][: 1 if options.quick or against else None]
    image_bytes = cluster.QUICK_IMAGE_BYTES if options.quick else cluster.IMAGE_BYTES
    results = list(
        cluster.compare(
            workloads,
            engines,
            run,
            directory,
            image_bytes=image_bytes,
            against=against,
            server_pin=options.server_cpus,
            report=log,
        )
    )
    reference = options.against or "tgtd"
    return {
        f"Cluster workloads compared with {reference}": "\n\n".join(
            (
                f"Images of {image_bytes / GIB:g} GiB, evicted from the page cache before"
                " each run, with a type 5 reservation. A seccomp filter denies io_uring, as"
                " Docker's default profile does.",
                cluster.summary_table(results, with_goals=against is None),
                cluster.detail_table(reference, results),
            )
        )
    }


def pair(
    workload: CachedWorkload, targets: tuple[TargetUnderTest, TargetUnderTest], run: RunOptions
) -> Paired:
    """Run the load on both servers alternately."""
    load = workload.load(run.duration_s, run.client_pin)
    rounds: list[tuple[Sample, Sample]] = []
    for _ in range(run.rounds):
        ours, theirs = (measure(target, workload.client, load, workload.disk) for target in targets)
        rounds.append((ours, theirs))
    result = Paired(workload, rounds)
    log(f"{workload.name}: {result.ratio:.2f}x")
    return result


def figures_of(targets: Sequence[TargetUnderTest], name: str, run: RunOptions) -> Iterator[Figure]:
    for target in targets:
        for figure in ALL_FIGURES[name](target, run):
            log(f"{name} of {target.name}: {figure.value}")
            title = figure.title if len(targets) == 1 else f"{target.name}: {figure.title}"
            yield replace(figure, title=title)


def cached_sections(
    options: argparse.Namespace,
    run: RunOptions,
    directory: Path,
    against: Path | None,
    ends_s: float,
) -> dict[str, str]:
    workloads = [workload for workload in cached.WORKLOADS if workload.name in options.wanted]
    names = [name for name in ALL_FIGURES if name in options.wanted]
    if not workloads and not names:
        return {}
    if against:  # the goals are relative to tgtd
        workloads = [replace(workload, goal=None) for workload in workloads]
    pin, sections = options.server_cpus, {}
    with (
        this_server("this", directory / "this", source=ROOT, pin=pin) as ours,
        this_server(options.against, directory / "other", source=against, pin=pin)
        if against
        else tgtd_server(directory / "other", pin=pin) as theirs,
    ):
        if paired := [pair(workload, (ours, theirs), run) for workload in workloads]:
            sections[f"Cached workloads compared with {theirs.name}"] = (
                "Raw images of 1 GiB in the page cache.\n\n"
                + paired_table((ours.name, theirs.name), paired)
            )
        fewer = replace(run, rounds=-(-run.rounds // 2))
        figures: list[Figure] = []
        while names and time.monotonic() < ends_s:
            figures += figures_of((ours, theirs) if against else (ours,), names.pop(0), fewer)
    if figures:
        sections["Other measurements"] = figure_table(figures)
    if names:
        sections["Skipped for lack of time"] = ", ".join(names)
    return sections


def conditions(options: argparse.Namespace) -> str:
    servers, clients = options.server_cpus or "any", options.client_cpus or "any"
    return (
        f"Each workload runs for {options.rounds} rounds of {options.seconds:g} s, alternating"
        " between the servers. Ratios are medians of the rounds. QD is the queue depth."
        f" Server CPUs: {servers}. Client CPUs: {clients}."
    )


def main() -> None:
    options = arguments()
    ends_s = time.monotonic() + 60 * options.minutes
    if warning := python_warning():
        log(f"warning: {warning}")
    run = RunOptions(options.rounds, options.seconds, options.client_cpus)
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory)
        directory = Path(stack.enter_context(temporary))
        against = None
        if options.against:
            against = stack.enter_context(checked_out(options.against, directory / "source"))
        sections = cluster_sections(options, run, directory, against)
        sections |= cached_sections(options, run, directory, against, ends_s)
        if options.output is not None:
            options.output.write_text(document(conditions(options), directory, sections), "utf-8")
    print("\n\n".join(f"{title}\n\n{text}" for title, text in sections.items()))


if __name__ == "__main__":
    main()
