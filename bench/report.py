"""Make the tables for the screen and for RESULTS.md."""

import statistics
from collections.abc import Mapping, Sequence

from bench.cached import CachedWorkload, Paired
from bench.cluster.runner import Comparison
from bench.progress import Progress
from bench.sampling import Figure, Sample
from tests.support.markdown import table
from tests.support.storage.images import GIB, MIB

MARK = {True: "yes", False: "**no**", None: ""}


def _throughput(workload: CachedWorkload, operations_per_s: float) -> str:
    if workload.block_bytes < MIB // 4:
        return f"{operations_per_s / 1000:.1f}k IOPS"
    return f"{operations_per_s * workload.block_bytes / GIB:.2f} GiB/s"


def _median(samples: Sequence[Sample], name: str) -> float:
    values: list[float] = [getattr(sample, name) for sample in samples]
    return statistics.median(values)


def paired_table(names: tuple[str, str], results: Sequence[Paired]) -> str:
    """Make the table of throughput, CPU time and memory of both servers."""
    a, b = names
    head = ["name", "workload", a, b, "ratio", "each round", "goal", "met"]
    head += ["CPU us per command", b, "peak MiB", b]
    return table(head, [_paired_row(result) for result in results])


def _paired_row(result: Paired) -> list[str]:
    workload = result.workload
    sides = list(zip(*result.rounds, strict=True))
    goal = "" if workload.goal is None else f"{workload.goal}x"
    row = [workload.name, workload.title]
    row += [_throughput(workload, _median(side, "operations_per_s")) for side in sides]
    row += [f"{result.ratio:.2f}x", " ".join(f"{ratio:.2f}" for ratio in result.ratios)]
    row += [goal, MARK[result.goal_met]]
    row += [f"{_median(side, 'cpu_us'):.0f}" for side in sides]
    row += [f"{_median(side, 'peak_bytes') / MIB:.0f}" for side in sides]
    return row


def figure_table(figures: Sequence[Figure]) -> str:
    rows = [[f.title, f.value, f.goal, MARK[f.goal_met]] for f in figures]
    return table(["figure", "value", "goal", "met"], rows)


def cluster_table(reference: str, results: Sequence[Comparison], *, with_goals: bool) -> str:
    """Make a table with one row per workload, and a ratio and the IOPS for each format."""
    formats = list(dict.fromkeys(result.format for result in results))
    head = ["name", "workload", *formats, *(f"{name} IOPS" for name in (*formats, reference))]
    rows = []
    for workload in dict.fromkeys(result.workload for result in results):
        own = [result for result in results if result.workload == workload]
        iops = [result.medians("iops")[0] for result in own] + [own[0].medians("iops")[1]]
        row = [workload.name, workload.title, *(f"{result.ratio:.2f}x" for result in own)]
        row += [f"{value:.0f}" for value in iops]
        if with_goals and (goal := workload.goal):
            row += [f"{goal}x", MARK[all(result.ratio >= goal for result in own)]]
        elif with_goals:
            row += ["", ""]
        rows.append(row)
    return table([*head, *(("goal", "met") if with_goals else ())], rows)


def cluster_details(reference: str, results: Sequence[Comparison]) -> str:
    """Make a table of the CPU time, the latency and each round's ratio."""
    head = ["name", "format", "CPU us per command", reference, "99th percentile ms", reference]
    rows = [
        [
            result.workload.name,
            result.format,
            *(f"{value:.0f}" for value in result.medians("cpu_us")),
            *(f"{value:.1f}" for value in result.medians("p99_ms")),
            *(f"{value:.2f}" if value else "" for value in result.medians("busy_cpus")),
            " ".join(f"{ratio:.2f}" for ratio in result.ratios),
        ]
        for result in results
    ]
    return table([*head, "CPUs left to busy processes", reference, "each round"], rows)


CLUSTER_CONDITIONS = (
    "A type 5 reservation is in place. Unless the workload says otherwise, the image is fully"
    " allocated and is evicted from the page cache before each run. With busy CPUs, one CPU-bound"
    " process runs for each CPU, in the servers' control group unless it is in another slice. tgtd"
    " always has normal priority. Slow flushes are simulated with a loop device on FUSE."
)


def sections(progress: Progress, against: str | None) -> dict[str, str]:
    """Return the title and text of each section that has results."""
    reference, found = against or "tgtd", {}
    if cluster := [result for result in progress.results if isinstance(result, Comparison)]:
        summary = cluster_table(reference, cluster, with_goals=against is None)
        found[f"Cluster workloads compared with {reference}"] = "\n\n".join(
            (CLUSTER_CONDITIONS, summary, cluster_details(reference, cluster))
        )
    if cached := [result for result in progress.results if isinstance(result, Paired)]:
        found[f"Cached workloads compared with {reference}"] = (
            "Raw images of 1 GiB in the page cache.\n\n"
            + paired_table(("this server", reference), cached)
        )
    if figures := [result for result in progress.results if isinstance(result, Figure)]:
        found["Other measurements"] = figure_table(figures)
    if progress.missing:
        found["Not measured"] = table(["name", "reason"], list(progress.missing.items()))
    return found


def document(conditions: str, system: Mapping[str, str], sections: Mapping[str, str]) -> str:
    """Return the text of RESULTS.md."""
    parts = ["# Benchmark results", f"Generated by `make bench`; do not edit. {conditions}"]
    facts = table(["property", "value"], list(system.items()))
    for title, text in {**sections, "Test system": facts}.items():
        parts += [f"## {title}", text]
    return "\n\n".join(parts) + "\n"
