"""Command output: lines, tables, JSON and progress bars.

Names can come from image files and remote initiators, so all output is sanitized here to keep
escape sequences from reaching the terminal.

rich is imported on demand, because importing it takes longer than most commands take to run.
"""

import atexit
import codecs
import errno
import io
import json
import locale
import os
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime
from typing import TYPE_CHECKING

import click

from ...util.errors import ExpectedError
from ...util.printable import one_line
from ...util.times import local_datetime

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer
    from rich.console import Console
    from rich.text import Text

json_option = click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")

HINT = f"{__name__}.hint"  # the key in `Context.meta` of a line to print after an error
_ANY_WIDTH = 10_000
_IN_ASCII = {"░": ".", "▒": ":", "▓": "*", "█": "#"}  # other characters are escaped
_warnings: ContextVar[list[str] | None] = ContextVar("warnings", default=None)


class OutputError(ExpectedError, OSError):
    """A command's output cannot be written, for example because the disk is full."""


def _in_ascii(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    letters = error.object[error.start : error.end]
    escaped = (_IN_ASCII.get(x) or x.encode("ascii", "backslashreplace").decode() for x in letters)
    return "".join(escaped), error.end


class _Pipe(io.FileIO):
    """Raises BrokenPipeError when the reader has closed the pipe. Windows reports EINVAL."""

    def write(self, data: ReadableBuffer, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            atexit.register(self.close)  # or Python would write the buffer again, and complain
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error


def _open_missing_streams() -> None:
    """Open the null device for any standard stream that the process was started without.

    Otherwise an image could reuse its file descriptor, and a library's errors would corrupt it.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = open(os.devnull, mode, encoding="utf-8")  # noqa: SIM115
            os.set_inheritable(stream.fileno(), True)  # for the web UI process
            setattr(sys, name, stream)


def _use_ansi_code_page() -> None:
    """Encode redirected output in Windows' ANSI code page, unless the user has chosen otherwise.

    Python's default is UTF-8, but PowerShell decodes a pipe with a code page.
    """
    variables = {} if sys.flags.ignore_environment else os.environ
    chosen_encoding, _, _ = variables.get("PYTHONIOENCODING", "").partition(":")
    if chosen_encoding or variables.get("PYTHONUTF8") == "1":
        return
    for stream in (sys.__stdout__, sys.__stderr__):
        if stream is not None and not stream.isatty():  # a console takes any character
            stream.reconfigure(encoding=locale.getencoding(), errors=stream.errors)


def prepare_output() -> None:
    """Make redirected output behave on Windows as it does elsewhere.

    Characters that cannot be encoded are replaced, and a closed pipe ends the command silently.
    """
    _open_missing_streams()
    if sys.platform == "win32":
        _use_ansi_code_page()
    codecs.register_error("in_ascii", _in_ascii)
    out = sys.stdout
    if not isinstance(out, io.TextIOWrapper):
        return
    with suppress(io.UnsupportedOperation):  # an in-memory stream
        if sys.platform == "win32" and stat.S_ISFIFO(os.fstat(out.fileno()).st_mode):
            pipe = io.BufferedWriter(_Pipe(out.fileno(), "w", closefd=False))
            out = sys.stdout = io.TextIOWrapper(pipe, out.encoding, out.errors)
    # Replace only Python's default error handlers. Windows uses "surrogateescape".
    if out.errors in ("strict", "surrogateescape"):
        out.reconfigure(errors="in_ascii")


def _echo(text: str, *, err: bool = False) -> None:
    try:
        click.echo(text, err=err)  # noqa: TID251
    except BrokenPipeError:  # click exits silently, like other Unix tools
        raise
    except OSError as error:
        atexit.register(_close_stdout)
        raise OutputError(f"cannot write the output: {error.strerror or error}") from error


def _close_stdout() -> None:
    """Discard unwritable output, or Python would print the error again and exit with 120."""
    with suppress(OSError):
        sys.stdout.close()


def echo(line: object, *, err: bool = False) -> None:
    """Print one line. Raises OutputError."""
    if err and (warnings := _warnings.get()) is not None:
        warnings.append(one_line(line))
    _echo(one_line(line), err=err)


def notice(line: object, *, is_routine: bool = False) -> None:
    """Print a line to stderr that is not a warning.

    A routine line is printed only if stderr is a terminal. On Windows, this applies to every line,
    because PowerShell remoting turns each line on stderr into an error.
    """
    if not (is_routine or sys.platform == "win32") or _is_watched():
        _echo(one_line(line), err=True)


def _is_watched() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


@contextmanager
def recorded_warnings() -> Iterator[list[str]]:
    """Yield a list that receives a copy of each line that `echo` prints to stderr."""
    warnings: list[str] = []
    with _warnings.set(warnings):
        yield warnings


def inform(level: int, line: object) -> None:
    """Print INFO messages to stdout and others to stderr, or log them if the log is JSON."""
    import logging

    from ... import log

    if log.writes_json():
        log.log_event(logging.getLogger(__name__), level, "message", message=line)
    else:
        echo(line, err=level > logging.INFO)


def echo_json(values: object, *, indent: int | None = 2) -> None:
    _echo(json.dumps(values, indent=indent))


def on_terminal() -> bool:
    """Return whether standard input is interactive."""
    return sys.stdin.isatty()


def local_time(time: str, form: str = "%Y-%m-%d %H:%M:%S %Z") -> str:
    """Format an ISO 8601 timestamp in the local time zone."""
    return local_datetime(datetime.fromisoformat(time).timestamp()).strftime(form)


def plain(line: str) -> Text:
    """Wrap text so that rich does not interpret markup such as `[red]` and `:a:`."""
    from rich.text import Text

    return Text(one_line(line))


def print_table(
    titles: Sequence[str],
    rows: Sequence[Sequence[str | Sequence[str]]],
    console: Console | None = None,
    *,
    borders: bool = True,
) -> None:
    """Print a table with borders on a terminal, or as plain columns of unlimited width otherwise.

    A cell is a line or a sequence of lines. A table that is too wide for the terminal is printed
    as one record per row, so that names are not wrapped and can be copied.
    """
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = console or Console()
    table = Table(*titles)
    if not console.is_terminal:
        console.width = _ANY_WIDTH
    if console.is_terminal and borders:
        table.show_lines = any(not isinstance(cell, str) for row in rows for cell in row)
    else:
        table.box, table.pad_edge = None, False
    table.columns[0].overflow = "fold"  # a truncated name cannot be copied
    for row in rows:
        cells = ([cell] if isinstance(cell, str) else cell for cell in row)
        table.add_row(*(Text("\n").join(map(plain, lines)) for lines in cells))
    any_width = console.options.update(width=_ANY_WIDTH)
    if table.box and console.measure(table, options=any_width).maximum > console.width:
        _print_records(titles, rows, console)
    else:
        console.print(table)


def _print_records(
    titles: Sequence[str], rows: Sequence[Sequence[str | Sequence[str]]], console: Console
) -> None:
    """Print each row as `title  value` lines, with a blank line between rows."""
    from rich.text import Text

    width = max(map(len, titles))
    for number, row in enumerate(rows):
        if number:
            console.print()
        for title, cell in zip(titles, row, strict=True):
            heading = title
            lines = [cell] if isinstance(cell, str) else cell
            for line in lines:
                if line:
                    start = (f"{heading:{width}}  ", "bold")
                    console.print(Text.assemble(start, plain(line)), soft_wrap=True)
                heading = ""


@contextmanager
def progress_bar(name: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar on a terminal. Yields a function to call with (done, total)."""
    from rich.console import Console
    from rich.progress import Progress

    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
        task = progress.add_task(f"{name:>10}", total=None)

        def advance(done: int, total: int) -> None:
            progress.update(task, completed=done, total=total)

        yield advance
