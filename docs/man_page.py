"""Generate the man page from the commands' help. `hatch_build.py` adds it to the wheel.

Run this file to print the page.
"""

import inspect
import re
from collections.abc import Iterator
from datetime import UTC, datetime

import click

from pyiscsi_target import __version__
from pyiscsi_target.cli import main

NAME = "pyiscsi-target"


def man_page(version: str) -> str:
    """Return the page in man(7) format."""
    today = datetime.now(UTC).date()
    lines = [
        f'.TH PYISCSI-TARGET 1 "{today}" "{NAME} {version}"',
        ".SH NAME",
        f"{NAME} \\- {_text(paragraphs(main)[0]).removesuffix('.')}",
        ".SH SYNOPSIS",
        f".B {NAME}",
        "COMMAND [OPTIONS] [ARGUMENTS]",
        ".SH COMMANDS",
        *(line for name, command in all_commands() for line in _section(name, command)),
        ".SH ENVIRONMENT",
        ".TP",
        ".B PYISCSI_TARGET_CONFIG",
        "The config that commands use if neither CONFIG nor \\-\\-config is specified.",
        ".SH FILES",
        ".TP",
        ".I ./config.toml",
        "The config that commands use otherwise. If it does not exist, all commands except serve"
        " and init use the only server config in the current directory.",
        ".TP",
        ".I share/pyiscsi\\-target",
        "Prometheus alert rules, a Grafana dashboard and an example config.",
        ".SH SEE ALSO",
        "The full manual is in the docs directory of the source distribution.",
    ]
    return "\n".join(lines) + "\n"


def all_commands(group: click.Group = main) -> Iterator[tuple[str, click.Command]]:
    """Yield each visible command with its full name, such as `disk add`."""
    context = click.Context(group)
    for name in group.list_commands(context):
        _, command, _ = group.resolve_command(context, [name])
        if command is None or command.hidden:
            continue
        if isinstance(command, click.Group):
            yield from ((f"{name} {inner}", found) for inner, found in all_commands(command))
        else:
            yield name, command


def synopsis(name: str, command: click.Command) -> str:
    """Return the command's usage line, without the program name."""
    return " ".join([name, *command.collect_usage_pieces(click.Context(command))])


def paragraphs(command: click.Command) -> list[str]:
    """Return the paragraphs of the command's help, without click's no-wrap markers."""
    return inspect.cleandoc(command.help or "").replace("\b\n", "").split("\n\n")


def documented_options(command: click.Command) -> list[tuple[str, str]]:
    """Return the syntax and description of each visible option except --help."""
    context = click.Context(command)
    options = (parameter for parameter in command.params if isinstance(parameter, click.Option))
    records = (option.get_help_record(context) for option in options)
    return [record for record in records if record is not None]


def _section(name: str, command: click.Command) -> Iterator[str]:
    yield f".SS {_text(synopsis(name, command))}"
    for paragraph in paragraphs(command):
        for item in re.split(r"\n(?=\d\. )", paragraph):  # numbered steps
            yield from (".PP", _text(item))
    for option, description in documented_options(command):
        yield from (".TP", f"\\fB{_text(option)}\\fR", _text(description))


def _text(text: str) -> str:
    """Join the text into one line, and escape it for troff."""
    plain = " ".join(text.split()).replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{plain}" if plain.startswith((".", "'")) else plain


if __name__ == "__main__":
    print(man_page(__version__), end="")
