"""Generate the figures of the manual and the README from bench/RESULTS.md, through cog."""

from collections.abc import Iterable, Sequence
from itertools import takewhile
from pathlib import Path

RESULTS = Path(__file__).parents[1] / "bench" / "RESULTS.md"

_SNAPSHOT_OLTP = "VHDX, 1 snapshot: OLTP"
_SNAPSHOT_WRITES = "VHDX, 1 snapshot: random 8 KiB write-back, QD 32"
# The README's rows, with the name of a workload or the start of a figure's title.
_HEADLINES = {
    "Cached 4 KiB reads": "read-4k-q32",
    "Cached 4 KiB write-back writes": "write-4k-q32",
    "Uncached 8 KiB reads from a VHDX": "miss-q32",
    "OLTP on a VHDX": "oltp",
    "Transaction log on a VHDX": "log",
    "Transaction log, while other programs keep all CPUs busy": "busy-log",
    "OLTP through threads, as on Windows (measured on Linux)": "threads-oltp",
    "OLTP on a VHDX with a new snapshot": _SNAPSHOT_OLTP,
    "Scattered write-back writes to a VHDX with a new snapshot": _SNAPSHOT_WRITES,
    "Scattered write-back writes to a large VHDX with a new snapshot": "VHDX, 1 snapshot, 128 GiB",
    "Scattered write-back writes through threads, with a new snapshot": "VHDX, 1 snapshot, threads",
    "Scattered FUA writes to a VHDX with a new snapshot": "VHDX, 1 snapshot: checkpoint",
}
_BAR_UNIT = 0.2


def _first_table(heading: str) -> list[list[str]]:
    """Return the cells of the first table in the section whose title starts with `heading`."""
    for section in RESULTS.read_text("utf-8").split("\n## "):
        if section.startswith(heading):
            lines = section[section.index("\n|") + 1 :].splitlines()
            rows = takewhile(lambda line: line.startswith("|"), lines)
            return [[cell.strip() for cell in row.strip("|").split("|")] for row in rows]
    raise LookupError(f'{RESULTS} has no section "{heading}"; run `make bench` to completion')


def _print_rows(rows: Iterable[Sequence[str]]) -> None:
    for row in rows:
        print(f"| {' | '.join(row)} |")


def _figures(start: str) -> list[list[str]]:
    """Return the titles and values of the other measurements whose titles begin with `start`."""
    rows = [row[:2] for row in _first_table("Other measurements") if row[0].startswith(start)]
    if not rows:
        raise LookupError(f'{RESULTS} has no figure "{start}"; run `make bench` to completion')
    return rows


def _ratio(name: str) -> float:
    """Return the ratio of a cluster workload on VHDX, a cached workload or another figure."""
    for heading, column in (("Cluster workloads", "VHDX"), ("Cached workloads", "ratio")):
        head, *rows = _first_table(heading)
        for row in (one for one in rows if one[0] == name):
            return float(row[head.index(column)].removesuffix("x"))
    return float(_figures(name)[0][1].partition("x")[0])


def results(heading: str, *, before: str) -> None:
    """Print the columns of a table that precede the column `before`, without the short names."""
    rows = _first_table(heading)
    columns = [number for number in range(rows[0].index(before)) if rows[0][number] != "name"]
    _print_rows([row[number] for number in columns] for row in rows)


def figures(head: tuple[str, str], *starts: str, omit: Sequence[str] = ()) -> None:
    """Print a table of the figures whose titles have these `starts`, without the `omit` phrases."""
    _print_rows([head, ("---", "---")])
    for title, value in (row for start in starts for row in _figures(start)):
        for phrase in omit:
            title = title.replace(phrase, "")
        _print_rows([(title, value)])


def headlines() -> None:
    """Print a bar chart of strong and weak cases."""
    _print_rows([("Workload", "Ratio", ""), ("---", "---", "---")])
    ratios = {title: _ratio(name) for title, name in _HEADLINES.items()}
    for title, ratio in sorted(ratios.items(), key=lambda item: -item[1]):
        _print_rows([(title, f"{ratio:.2f}", "█" * max(1, round(ratio / _BAR_UNIT)))])


def snapshot_cost() -> None:
    """Print a sentence about the speed of a VHDX with a snapshot."""
    print(
        f"Just after a snapshot, a VHDX runs OLTP at {_ratio(_SNAPSHOT_OLTP):.2f} times the speed"
        f" of tgtd on a raw file, instead of {_ratio('oltp'):.2f} times,\nand scattered write-back"
        f" writes at {_ratio(_SNAPSHOT_WRITES):.2f} times."
    )


def machine() -> None:
    """Print a sentence that describes the test system."""
    facts = dict(_first_table("Test system"))
    print(
        f"The test system has {facts['processor']} CPUs, {facts['memory']} of RAM and"
        f" {facts['file system']}, and runs {facts['system']}."
    )
