"""Make the tables for the screen and for RESULTS.md."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.machine import machine, processor
from bench.scenarios import Figure, Sample, Scenario
from tests.support.storage.images import GIB, MIB

MARK = {True: "yes", False: "**no**", None: ""}


@dataclass(frozen=True)
class Paired:
    """The samples of a scenario: for each round, that of this server and that of the other."""

    scenario: Scenario
    rounds: Sequence[tuple[Sample, Sample]]

    @property
    def ratios(self) -> list[float]:
        return [ours.operations_per_s / theirs.operations_per_s for ours, theirs in self.rounds]

    @property
    def ratio(self) -> float:
        return statistics.median(self.ratios)

    @property
    def holds(self) -> bool | None:
        return None if self.scenario.goal is None else self.ratio >= self.scenario.goal


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Make a Markdown table with aligned columns."""
    lines = [head, ["---" for _ in head], *rows]
    widths = [max(len(line[column]) for line in lines) for column in range(len(head))]
    padded = (
        " | ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        for line in lines
    )
    return "\n".join(f"| {line} |" for line in padded)


def _throughput(scenario: Scenario, operations_per_s: float) -> str:
    if scenario.block_bytes < MIB // 4:
        return f"{operations_per_s / 1000:.1f} k/s"
    return f"{operations_per_s * scenario.block_bytes / GIB:.2f} GiB/s"


def _median(samples: Sequence[Sample], name: str) -> float:
    values: list[float] = [getattr(sample, name) for sample in samples]
    return statistics.median(values)


def paired_table(names: tuple[str, str], results: Sequence[Paired]) -> str:
    """Make the table of throughput, CPU time and memory of both servers."""
    a, b = names
    head = ["load", a, b, "ratio", "each round", "goal", "reached"]
    head += [f"CPU us each, {a}", b, f"peak MiB {a}", b, "processor"]
    return table(head, [[*_paired_row(result), processor()] for result in results])


def _paired_row(result: Paired) -> list[str]:
    scenario = result.scenario
    sides = list(zip(*result.rounds, strict=True))
    goal = "" if scenario.goal is None else f"{scenario.goal}x"
    row = [scenario.title]
    row += [_throughput(scenario, _median(side, "operations_per_s")) for side in sides]
    row += [f"{result.ratio:.2f}x", " ".join(f"{ratio:.2f}" for ratio in result.ratios)]
    row += [goal, MARK[result.holds]]
    row += [f"{_median(side, 'cpu_us'):.0f}" for side in sides]
    row += [f"{_median(side, 'peak_bytes') / MIB:.0f}" for side in sides]
    return row


def figure_table(figures: Sequence[Figure]) -> str:
    rows = [[f.title, f.value, f.goal, MARK[f.holds], processor()] for f in figures]
    return table(["figure", "value", "goal", "reached", "processor"], rows)


def document(
    terms: str,
    images: Path,
    names: tuple[str, str],
    paired: Sequence[Paired],
    figures: list[Figure],
    left_out: Sequence[str] = (),
) -> str:
    """Return the text of RESULTS.md."""
    parts = ["# Results", "Written by `make bench`; do not edit.", terms]
    parts.append(table(["machine", ""], [list(item) for item in machine(images)]))
    if paired:
        parts += [f"## Beside {names[1]}", paired_table(names, paired)]
    if figures:
        parts += ["## By itself", figure_table(figures)]
    if left_out:
        parts.append(f"There was no time for: {', '.join(left_out)}.")
    return "\n\n".join(parts) + "\n"
