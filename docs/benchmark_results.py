"""Generate the figures of the manual and the README from bench/RESULTS.md, through cog.

A measurement can be missing from the results, so each function prints what there is.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

RESULTS = Path(__file__).parents[1] / "bench" / "RESULTS.md"
CACHED = RESULTS.with_name("CACHED.md")  # the workloads on cached images, on a second test system
NOT_MEASURED, SYSTEM = "Not measured", "Test system"
P99, PLAIN_TCP, FLUSHES = "99th percentile ms", "plain TCP", "flushes per command"  # columns
WHOLE_DISK = "the whole disk"  # the length of a run that has no fixed duration

Row = dict[str, str]  # the cells that are not empty, by column
Tables = dict[str, list[Row]]  # by section

# The sections that compare with tgtd, and what the README adds to the title of their rows.
CONDITIONS = {
    "cached": "cached {disk} file",
    "cluster": "{disk} file",
    "commits": "two {disk} files",
    "gigabit": "{disk} file, emulated gigabit link",
    "threads": "{disk} file, thread route",
    "ssd": "{disk} file, emulated SSD with 2 ms flushes",
    "ssd-threads": "{disk} file, emulated SSD with 2 ms flushes, thread route",
    "xfs": "{disk} file with a new snapshot, XFS",
    "btrfs": "{disk} file with a new snapshot, btrfs",
    "ceph": "Ceph",
}
ONE_DISK = "one {disk} file"  # replaces the condition of a log that shares the disk of its load
# The README shows these rows, and the weakest of the others.
HEADLINES = (
    ("read-4k-q32", "raw"),
    ("oltp", "VHDX"),
    ("log", "VHDX"),
    ("threads-oltp", "VHDX"),
)
_BAR_UNIT = 0.2


def read_tables(path: Path) -> Tables:
    """Return the rows of each section of a results file."""
    tables: Tables = {}
    for section in path.read_text("utf-8").split("\n## ")[1:]:
        title, *lines = section.splitlines()
        head, _, *rows = (
            [cell.strip() for cell in line.strip("|").split("|")]
            for line in lines
            if line.startswith("|")
        )
        tables[title] = [
            {column: cell for column, cell in zip(head, row, strict=True) if cell} for row in rows
        ]
    return tables


def system_of(tables: Tables) -> dict[str, str]:
    return {row["property"]: row.get("value", "") for row in tables.get(SYSTEM, ())}


def _print_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    for row in (head, ["---" for _ in head], *rows):
        print(f"| {' | '.join(row)} |")


def _median(row: Row) -> float:
    return float(row["ratio"].split()[0])


def _iops(row: Row) -> list[int]:
    """Return the IOPS of this server and of the reference."""
    return [int(figure) for figure in row["IOPS"].split("/")]


def _rank(row: Row) -> tuple[float, float]:
    """Order rows by their ratio, and by their IOPS if the ratios are equal when rounded."""
    ours, theirs = _iops(row)
    return _median(row), ours / theirs


def ratios(
    results: Path | None = None, *, details: Mapping[str, str] | None = None, **sections: str
) -> None:
    """Print a row for each workload of the sections, and a column for each kind of disk.

    Each value is the title of a section's columns, in which `{disk}` is the kind of disk.
    `details` maps other columns of the results to such titles, which follow those of the ratios.
    """
    tables = read_tables(results or RESULTS)
    columns: dict[str, None] = {}
    workloads: dict[str, Row] = {}
    for section, title in sections.items():
        for source, template in {"ratio": title, **(details or {})}.items():
            for row in tables.get(section, ()):
                column = template.format(disk=row["disk"])
                columns[column] = None
                workloads.setdefault(row["workload"], {})[column] = row[source]
    if not workloads:
        print("These workloads were not measured.")
        return
    rows = (
        [title, *(row.get(column, "") for column in columns)] for title, row in workloads.items()
    )
    _print_table(["Workload", *columns], rows)


def headlines() -> None:
    """Print a bar chart of typical comparisons with tgtd, and of the weakest one."""
    tables = read_tables(RESULTS)
    shown, others = [], []
    for section, condition in CONDITIONS.items():
        for row in tables.get(section, ()):
            template = ONE_DISK if "-one-disk-" in row["name"] else condition
            row["condition"] = template.format(disk=row["disk"])
            (shown if (row["name"], row["disk"]) in HEADLINES else others).append(row)
    shown += sorted(others, key=_rank)[:1]
    rows = [
        [
            row["workload"],
            row["condition"],
            f"{_iops(row)[0]:,}",
            row["ratio"],
            "█" * max(1, round(_median(row) / _BAR_UNIT)),
        ]
        for row in sorted(shown, key=_rank, reverse=True)
    ]
    _print_table(["Workload", "Disk", "IOPS", "Ratio (range)", ""], rows)


def snapshot_cost() -> None:
    """Print a sentence about the speed of a VHDX with a snapshot."""
    medians = [_median(row) for row in read_tables(RESULTS).get("snapshot-cost", ())]
    if medians:
        span = " to ".join(f"{ratio:.1f}" for ratio in sorted({min(medians), max(medians)}))
        print(
            f"Just after a snapshot on ext4, workloads with scattered writes to a VHDX run at"
            f" {span} times their speed without one."
        )


def _describe_rounds(rounds: Iterable[str]) -> str:
    """Return a sentence about cells such as "5 x 2 s" and "5 x the whole disk"."""
    cells = [cell.split(" x ") for cell in rounds]
    counts = " or ".join(sorted({count for count, _ in cells}, key=int))
    lengths = {length for _, length in cells}
    times = sorted(lengths - {WHOLE_DISK}, key=lambda length: float(length.split()[0]))
    kinds = [f"lasts {' or '.join(times)}"] if times else []
    if WHOLE_DISK in lengths:
        kinds.append(f"processes {WHOLE_DISK}")
    return f"Each ratio is based on {counts} rounds. A run {', or '.join(kinds)}."


def machine(results: Path | None = None) -> None:
    """Print the test system, the rounds, and what was not measured."""
    tables = read_tables(results or RESULTS)
    facts = system_of(tables)
    rounds = {row["rounds"] for rows in tables.values() for row in rows if "rounds" in row}
    print(
        f"The test system has {facts['processor']} CPUs, {facts['memory']} of RAM and"
        f" {facts['file system']}, and runs {facts['system']}."
    )
    print(_describe_rounds(rounds))
    if missing := [f"`{row['name']}`" for row in tables.get(NOT_MEASURED, ())]:
        print(f"These workloads were not measured: {', '.join(missing)}.")
