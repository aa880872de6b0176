"""The steps of the guide's chapters, and how their output is compared.

A `console` block that directly follows an `sh` block is its output. If the first or the last line
of that block is `...`, it shows only the end or the start. A wide table has only the columns of
the shown header, and long lines are wrapped. A comment such as `<!-- nodes: connect -->` marks
where the reader does something on the nodes. A TOML block that starts with a file name
(`# config.toml`) is written to that file.

A block that cannot run here says where to run it in its first line: `# On the ESXi host`.
"""

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
TEXTS = {
    path.relative_to(DOCS.parent).as_posix().removeprefix("docs/"): path.read_text(encoding="utf-8")
    for pattern in ("*.md", "docs/*.md", "docs/*/*.md")
    for path in sorted(DOCS.parent.glob(pattern))
}
_BLOCK = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
BLOCKS = {page: _BLOCK.findall(text) for page, text in TEXTS.items()}
CHAPTERS = re.findall(r"^\d+\. \[.+?\]\((.+?)\)", TEXTS["index.md"], re.MULTILINE)

ELSEWHERE = re.compile("# On (a|the|each) ")
SERVE = re.compile(r"^(make serve(?: +#.*)?|\S*pyiscsi-target serve(?: .*[^&\n])?)$", re.MULTILINE)
STEP = re.compile(
    r"^<!-- nodes: (?P<action>[\w-]+) -->$"
    r"|^```toml\n# (?P<file>[\w-]+\.toml)\b[^\n]*(?P<content>.*?)^```$"
    r"|^```sh\n(?P<commands>.*?)^```\n(?:\n```console\n(?P<output>.*?)^```$)?",
    re.MULTILINE | re.DOTALL,
)
OMISSION = "..."
WIDTH = 100  # characters that fit in a block, both on GitHub and in the built manual
_CONTINUATION = "    "
_CELL = re.compile(r"\S.*?(?: {2,}|$)")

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


def commands_of(page):
    """Return the page's shell blocks that can run here, joined."""
    blocks = [text for language, text in BLOCKS[page] if language == "sh"]
    return "".join(text for text in blocks if not ELSEWHERE.match(text))


def wrapped(output):
    wrapper = textwrap.TextWrapper(
        WIDTH, subsequent_indent=_CONTINUATION, break_long_words=False, break_on_hyphens=False
    )
    return "".join(f"{wrapper.fill(line)}\n" for line in output.splitlines())


def _unwrapped(output):
    return re.sub(rf"\n{_CONTINUATION}(?=\S)", " ", output)


def _with_columns(lines, shown_header):
    """If the output has a table that is too wide, remove the columns that are not shown."""
    wanted = {cell.strip() for cell in _CELL.findall(shown_header)}
    rows = [line for line in lines if "  " in line]
    if not wanted or all(len(row) <= WIDTH for row in rows):
        return lines
    omitted = [cell for cell in _CELL.finditer(rows[0]) if cell[0].strip() not in wanted]
    narrowed = []
    for line in lines:
        row = line
        if line in rows:
            for cell in reversed(omitted):
                row = row[: cell.start()] + row[cell.end() :]
        narrowed.append(row.rstrip())
    return narrowed


def excerpt(output, shown):
    """Return the part of a command's output that corresponds to the block in the chapter."""
    lines = [line.rstrip() for line in output.splitlines()]
    shown_lines = _unwrapped(shown).splitlines()
    count = len(shown_lines) - 1
    if shown_lines[:1] == [OMISSION]:
        lines = [OMISSION, *lines[-count:]]
    elif shown_lines[-1:] == [OMISSION]:
        lines = [*lines[:count], OMISSION]
    header = next((line for line in shown_lines if "  " in line.lstrip()), "")
    return "\n".join(_with_columns(lines, header)) + "\n"


def comparable(output):
    """Replace the values that differ between runs."""
    output = _unwrapped(output)
    for pattern, placeholder in _VARYING:
        output = re.sub(pattern, placeholder, output)
    return output


def publishable(output):
    """Replace the lab's secrets with obvious examples."""
    output = re.sub(r"(?<=#setup=)\S+", "EXAMPLE", output)
    return re.sub(r"\A\S{16}$", "EXAMPLE.SECRET.1", output)
