"""`--json` for the commands that change something.

With `json_result`, a command prints a single JSON object instead of its usual output, even if it
fails. The command itself only has to add its facts with `add_result`.
"""

import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from contextvars import ContextVar
from functools import wraps
from pathlib import Path
from typing import Any

import click

from ...storage.file_names import why_unusable
from ...util.errors import ErrorKind, ExpectedError, kind_of
from ...util.os_errors import describe_os_error
from .output import echo_json, recorded_warnings

_facts: ContextVar[dict[str, object] | None] = ContextVar("facts", default=None)


def json_result(command: Callable[..., None]) -> Callable[..., None]:
    """Add the --json option to a command function. Put this below the other decorators."""

    @click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
    @wraps(command)
    def run(as_json: bool, **parameters: Any) -> None:
        dry_run = parameters.get("dry_run", False)
        with result_as_json(as_json, parameters.get("config"), dry_run=dry_run):
            command(**parameters)

    return run


def add_result(**facts: object) -> None:
    """Add keys to the JSON result. Paths are made absolute. Does nothing without --json."""
    if (result := _facts.get()) is not None:
        for key, value in facts.items():
            result[key] = str(value.absolute()) if isinstance(value, Path) else value


def wants_json() -> bool:
    """Return whether the running command prints a JSON result."""
    return _facts.get() is not None


@contextmanager
def result_as_json(enabled: bool, config: Path | None, *, dry_run: bool) -> Iterator[None]:
    """Collect the output and the facts of the block, and print them as JSON when it ends.

    Warnings and errors are still printed to stderr, and the exit status is unchanged.
    """
    if not enabled:
        yield
        return
    facts: dict[str, object] = {}
    output, errors = io.StringIO(), list[str]()
    kind = None
    try:
        with _facts.set(facts), recorded_warnings() as warnings, redirect_stdout(output):
            add_result(config=config)
            yield
    except BaseException as error:
        errors += _describe(error)
        kind = ErrorKind.INVALID if isinstance(error, click.UsageError) else kind_of(error)
        if isinstance(error, SystemExit) and facts.get("harmful"):  # a dry run that needs --force
            kind = ErrorKind.IN_USE
        raise
    finally:
        messages = [line.rstrip() for line in output.getvalue().splitlines() if line.strip()]
        texts = {"messages": messages, "warnings": warnings, "errors": errors}
        failure = {"error_kind": kind} if errors else {}
        echo_json({"ok": not errors, "dry_run": dry_run, **facts, **texts, **failure})


@contextmanager
def errors_as_json(enabled: bool, config: Path) -> Iterator[None]:
    """For a `list` command: if the block fails and `enabled` is set, print the error as JSON."""
    try:
        yield
    except ExpectedError:
        with result_as_json(enabled, config, dry_run=False):
            raise


def _describe(error: BaseException) -> list[str]:
    """Return the errors that made a command exit, or nothing if it has succeeded."""
    match error:
        case ExpectedError():
            return [*error.lines]
        case click.ClickException():
            return [error.format_message()]
        case click.Abort() | KeyboardInterrupt():
            return ["the command was cancelled"]
        case SystemExit(code=status):
            return [f"exit status {status}; see the messages and warnings"] if status else []
    return [why_unusable(error) or describe_os_error(error) or repr(error)]
