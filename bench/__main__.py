"""`python -m bench`: compare this server with tgtd, or with an older version of itself."""

import argparse
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from bench import cluster
from bench.backup import BACKUP_FIGURES
from bench.ceph import CEPH_FIGURES
from bench.copies import COPY_FIGURES
from bench.disks import DISK_FIGURES
from bench.fio import FIO_FIGURES
from bench.formats import FORMAT_FIGURES
from bench.limit import LIMIT_FIGURES
from bench.machine import python_warning
from bench.operators import OPERATOR_FIGURES
from bench.report import Paired, document, figure_table, paired_table
from bench.scenarios import FIGURES, SCENARIOS, Figure, RunOptions, Sample, Scenario, measure
from bench.subjects import Subject, checked_out, tgtd_server, this_server
from bench.uncached import UNCACHED_FIGURES
from bench.web_page import WEB_FIGURES
from tests.support.servers.server import ROOT
from tests.support.storage.images import GIB

ALL_FIGURES = (
    BACKUP_FIGURES
    | UNCACHED_FIGURES
    | FIGURES
    | LIMIT_FIGURES
    | FORMAT_FIGURES
    | OPERATOR_FIGURES
    | WEB_FIGURES
    | CEPH_FIGURES
    | FIO_FIGURES
    | DISK_FIGURES
    | COPY_FIGURES
)
RESULTS = ROOT / "bench" / "RESULTS.md"


def arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    workloads = [workload.name for workload in cluster.WORKLOADS]
    loads = [scenario.name for scenario in SCENARIOS]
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


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def cluster_sections(
    options: argparse.Namespace, run: RunOptions, home: Path, against: Path | None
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
            home,
            image_bytes=image_bytes,
            against=against,
            server_pin=options.server_cpus,
            report=say,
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


def pair(scenario: Scenario, subjects: tuple[Subject, Subject], run: RunOptions) -> Paired:
    """Run the load on both servers alternately."""
    load = scenario.load(run.duration_s, run.client_pin)
    rounds: list[tuple[Sample, Sample]] = []
    for _ in range(run.rounds):
        ours, theirs = (
            measure(subject, scenario.client, load, scenario.disk) for subject in subjects
        )
        rounds.append((ours, theirs))
    result = Paired(scenario, rounds)
    say(f"{scenario.name}: {result.ratio:.2f}x")
    return result


def figures_of(subjects: Sequence[Subject], name: str, run: RunOptions) -> Iterator[Figure]:
    for subject in subjects:
        for figure in ALL_FIGURES[name](subject, run):
            say(f"{name} of {subject.name}: {figure.value}")
            title = figure.title if len(subjects) == 1 else f"{subject.name}: {figure.title}"
            yield replace(figure, title=title)


def cached_sections(
    options: argparse.Namespace, run: RunOptions, home: Path, against: Path | None, ends_s: float
) -> dict[str, str]:
    scenarios = [scenario for scenario in SCENARIOS if scenario.name in options.wanted]
    names = [name for name in ALL_FIGURES if name in options.wanted]
    if not scenarios and not names:
        return {}
    if against:  # the goals are relative to tgtd
        scenarios = [replace(scenario, goal=None) for scenario in scenarios]
    pin, sections = options.server_cpus, {}
    with (
        this_server("this", home / "this", source=ROOT, pin=pin) as ours,
        this_server(options.against, home / "other", source=against, pin=pin)
        if against
        else tgtd_server(home / "other", pin=pin) as theirs,
    ):
        if paired := [pair(scenario, (ours, theirs), run) for scenario in scenarios]:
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
        say(f"warning: {warning}")
    run = RunOptions(options.rounds, options.seconds, options.client_cpus)
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory)
        home = Path(stack.enter_context(temporary))
        against = None
        if options.against:
            against = stack.enter_context(checked_out(options.against, home / "source"))
        sections = cluster_sections(options, run, home, against)
        sections |= cached_sections(options, run, home, against, ends_s)
        if options.output is not None:
            options.output.write_text(document(conditions(options), home, sections), "utf-8")
    print("\n\n".join(f"{title}\n\n{text}" for title, text in sections.items()))


if __name__ == "__main__":
    main()
