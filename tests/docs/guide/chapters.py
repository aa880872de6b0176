"""The steps of the guide's chapters, and how their output is compared.

A `text` block that directly follows an `sh` block is its output. If the first or the last line of
that block is `...`, it shows only the end or the start. A comment such as `<!-- nodes: connect -->`
marks where the reader does something on the nodes.
"""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
_CONTENTS = (DOCS / "index.md").read_text(encoding="utf-8")
CHAPTERS = re.findall(r"^\d+\. \[.+?\]\((.+?)\)", _CONTENTS, re.MULTILINE)

ELSEWHERE = re.compile("# On (a|the|each) ")
STEP = re.compile(
    r"^<!-- nodes: (?P<actions>[\w ]+) -->$"
    r"|^```sh\n(?P<commands>.*?)^```\n(?:\n```text\n(?P<output>.*?)^```$)?",
    re.MULTILINE | re.DOTALL,
)
OMISSION = "..."

# Paths and addresses need no pattern, because the lab always has the same ones.
_VARYING = (
    (r"\d{4}-\d\d-\d\d[T ]\d\d[\d:.-]+Z?|\d{8}[T-]\d{6}Z?", "TIME"),
    (r"\d+\.\d+\.\d+(\.dev\S+)?(?= targets=)|(?<=, version )\S+", "VERSION"),
    (r"\b[\d.]+ ([KMGT]iB|B|bytes)\b", "SIZE"),
    (r"<?\b[\d.]+ (ms|s|min)\b( SLOW)?", "-"),  # an idle disk's latency is a dash
    (r"[\d.]+ +SIZE/s", "LOAD"),
    (r"\b[0-9A-F]{16}\b", "IDENTITY"),
    (r"(?<=#setup=)\S+|\A\S{16}$", "SECRET"),
    (r"\d+ passed, \d+ warnings?", "CHECKS"),  # the validator warns if the machine is slow
    (r"generation \d+", "GENERATION"),  # it counts the validator's takeovers in a fixed time
    (r" +", " "),  # columns are as wide as their values
)


def excerpt(output, shown):
    """Return the part of a command's output that corresponds to the block in the chapter."""
    lines = [line.rstrip() for line in output.splitlines()]
    shown_lines = shown.splitlines()
    count = len(shown_lines) - 1
    if shown_lines[:1] == [OMISSION]:
        lines = [OMISSION, *lines[-count:]]
    elif shown_lines[-1:] == [OMISSION]:
        lines = [*lines[:count], OMISSION]
    return "\n".join(lines) + "\n"


def comparable(output):
    """Replace the values that differ between runs."""
    for pattern, placeholder in _VARYING:
        output = re.sub(pattern, placeholder, output)
    return output


def publishable(output):
    """Replace the lab's secrets with obvious examples."""
    output = re.sub(r"(?<=#setup=)\S+", "EXAMPLE", output)
    return re.sub(r"\A\S{16}$", "EXAMPLE.SECRET.1", output)
