"""Copy the main tables of bench/RESULTS.md into the manual, through cog."""

from itertools import takewhile
from pathlib import Path

RESULTS = Path(__file__).parents[1] / "bench" / "RESULTS.md"


def _first_table(heading: str) -> list[list[str]]:
    """Return the cells of the first table in the section whose title starts with `heading`."""
    for section in RESULTS.read_text("utf-8").split("\n## "):
        if section.startswith(heading):
            lines = section[section.index("\n|") + 1 :].splitlines()
            rows = takewhile(lambda line: line.startswith("|"), lines)
            return [[cell.strip() for cell in row.strip("|").split("|")] for row in rows]
    raise LookupError(f'{RESULTS} has no section "{heading}"; run `make bench` to completion')


def results(heading: str, *, before: str) -> None:
    """Print the columns of a table that precede the column `before`, without the short names."""
    rows = _first_table(heading)
    columns = [number for number in range(rows[0].index(before)) if rows[0][number] != "name"]
    for row in rows:
        print(f"| {' | '.join(row[number] for number in columns)} |")


def machine() -> None:
    """Print a sentence that describes the test system."""
    facts = dict(_first_table("Test system"))
    print(
        f"The test system has {facts['processor']} CPUs, {facts['memory']} of RAM and"
        f" {facts['file system']}, and runs {facts['system']}."
    )
