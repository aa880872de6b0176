"""The command line `pyiscsi-target`.

The module of a command is only imported to run it, so help and shell completion are quick.

Commands raise errors and do not catch them: `main` prints every expected error and sets the exit
status, here and nowhere else.
"""

import sys
from importlib import import_module
from logging import ERROR
from typing import Any

import click

from .. import __version__
from ..storage.file_names import why_unusable
from ..util.errors import ExpectedError, UsageError
from .group import Group
from .output import prepare_output, tell

# The command NAME is the function NAME in the module NAME of this folder. `--help` lists them in
# this order: first what a new user needs.
_COMMANDS = {
    "serve": "Serve disk images, or the targets of a config file.",
    "init": "Write a config file.",
    "check": "Check a config file; start nothing.",
    "status": "Show who is connected and who owns a disk.",
    "web": "Print the address of the web page, with its token.",
    "events": "Show what a running server has logged lately.",
    "notify": "Try the program that tells you of problems.",
    "allow": "Admit an initiator, or list those that were refused.",
    "deny": "Stop admitting an initiator.",
    "reload": "Apply a changed config to the running server.",
    "move": "Make the other one of two gateways active.",
    "stop": "Stop the running server, and wait until it has ended.",
    "reservations": "Show and remove persistent reservations.",
    "disk": "Attach, create, convert, repair and snapshot disks.",
    "backup": "Back up all disks, with the config and the state.",
    "restore": "Make a server of a backup.",
    "target": "Add and remove targets, and change their passwords.",
    "validate": "Check whether a target is ready for a cluster.",
    "bench": "Measure how fast a disk is, or compare two.",
    "fault": "Make disks slow or failing on purpose.",
    "demo": "Watch a failover, without any other machine.",
    "report": "Collect what a report of a fault needs, without passwords.",
    "systemd": "Print a systemd unit that runs the server.",
    "service": "Install or remove the Windows service.",
}


class _Main(Group):
    """Lists commands by their names and short texts, and imports the one that is used."""

    def main(self, *args: Any, **extra: Any) -> Any:
        """On Windows, click would replace `*` in `--allow '*'` by the files of the folder."""
        return super().main(*args, **{"windows_expand_args": False, **extra})

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)  # click sorts them by name

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, listed, rest = super().resolve_command(ctx, args)
        return name, listed and load(str(listed.name)), rest

    def invoke(self, ctx: click.Context) -> object:
        prepare_output()
        try:
            return super().invoke(ctx)
        except ExpectedError as error:
            for line in error.lines:
                tell(ERROR, line)
            sys.exit(error.exit_status)
        except (OSError, UnicodeError) as error:
            if (why := why_unusable(error)) is None:
                raise
            tell(ERROR, why)
            sys.exit(UsageError.exit_status)


def load(name: str) -> click.Command:
    """Import a command."""
    command: click.Command = getattr(import_module(f".{name}", __name__), name)
    return command


@click.group(
    cls=_Main,
    commands=[click.Command(name, short_help=text) for name, text in _COMMANDS.items()],
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, prog_name="pyiscsi-target")
def main() -> None:
    """An iSCSI target in pure Python: shared disks for cluster labs."""
