"""The `pyiscsi-target` command.

A subcommand's module is imported only when it runs, which keeps help and shell completion fast.

Subcommands raise errors without catching them. `main` is the one place that prints expected errors
and sets the exit status.
"""

# These load after `main` has decided whether their own imports are lazy.
__lazy_modules__ = [
    "logging",
    "pyiscsi_target.cli.common.container",
    "pyiscsi_target.cli.common.output",
    "pyiscsi_target.util.errors",
]

import atexit
import gc
import os
import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from logging import ERROR, WARNING, lastResort
from pathlib import Path
from typing import Any

import click

from .. import __version__
from ..linux import debian_service
from ..storage.file_names import why_unusable
from ..util import shell
from ..util.errors import ExpectedError, UsageError
from .common.container import unlock_new_volume
from .common.group import Group, overridden_options, prepare
from .common.imports import import_lazily_if_quick, is_program_public
from .common.output import HINT, echo, inform, prepare_output

# Imports create many objects and little garbage, so garbage collection only slows them down.
_IMPORT_GC_THRESHOLD = 200_000

# The command NAME is the function NAME in the module NAME. `--help` lists the commands in this
# order, starting with those that a new user needs.
_COMMANDS = {
    "Server Commands": {
        "serve": "Run the server.",
        "init": "Create a config file.",
        "check": "Check a config file without starting the server.",
        "settings": "List settings, and change those of the server.",
        "reload": "Apply config changes to the running server.",
        "stop": "Stop the running server.",
        "move": "Fail over to the standby gateway.",
    },
    "Disk and Access Commands": {
        "disk": "Manage disks, snapshots and image files.",
        "target": "Manage targets and their CHAP secrets.",
        "portal": "List, disable and enable the server's addresses.",
        "allow": "Allow initiators, or list the denied logins.",
        "deny": "Revoke an initiator's access to a target.",
        "initiator": "List initiators, and dismiss denied logins.",
        "reservations": "Show or remove persistent reservations.",
        "powershell": "Print the path of the PowerShell module.",
    },
    "Monitoring Commands": {
        "status": "Show sessions, disks, reservations and alerts.",
        "health": "Check that the server responds, for container health checks.",
        "web": "Print the URL of the web UI, with its access token.",
        "events": "Show the server's recent log events.",
        "trace": "Show logins, SCSI commands and their responses as they happen.",
        "notification": "Send alerts by email, to a chat service or to a webhook.",
        "notify": "Send a test notification.",
        "report": "Create a support bundle (secrets excluded).",
    },
    "Backup Commands": {
        "backup": "Back up the disks, the config and the state.",
        "schedule": "Create, list, run and remove backup and snapshot jobs.",
        "backups": "Recover a lost server or a disk; list and verify backups.",
        "restore": "Write a backup to a new directory, as a separate server.",
    },
    "Test Commands": {
        "validate": "Check whether a target is ready for a cluster.",
        "bench": "Benchmark a disk, or compare two.",
        "fault": "Inject latency and errors into disks.",
        "demo": "Simulate a cluster failover on this computer.",
    },
    "Installation Commands": {
        "systemd": "Print a systemd unit for the server.",
        "install": "Install or upgrade the Windows package.",
        "uninstall": "Remove the Windows package.",
        "service": "Install or remove a Windows service.",
    },
    "Other Commands": {
        "help": "Show the help of a command.",
    },
}


class _Main(Group):
    """Lists commands from `_COMMANDS`, and imports only the one that is invoked."""

    _usual_gc_threshold: int | None = None  # the value to restore after the imports

    def main(self, *args: Any, **extra: Any) -> Any:
        is_own_command_line = not args and extra.get("args") is None
        services: Sequence[debian_service.Service] = ()
        if sys.platform == "linux" and os.geteuid() == 0 and is_own_command_line:
            services = debian_service.services()
        if is_own_command_line and extra.get("standalone_mode", True):
            # A service's user may be unable to read the modules that root has not imported.
            if not services or is_program_public():
                import_lazily_if_quick(sys.argv[1:])
            self._usual_gc_threshold = gc.get_threshold()[0]
            gc.set_threshold(_IMPORT_GC_THRESHOLD)
            # Freezing all objects at exit makes Python skip its last garbage collections, so no
            # file may rely on a finalizer to be closed.
            atexit.register(gc.freeze)
        unlock_new_volume()
        if services:
            self._drop_privileges(services)
        # Stop click from expanding the `*` in `--allow '*'` to file names on Windows.
        return super().main(*args, **{"windows_expand_args": False, **extra})

    def _drop_privileges(self, services: Sequence[debian_service.Service]) -> None:
        from .as_root.decision import drop_privileges

        try:
            sys.argv[1:] = drop_privileges(self._load_if_listed, sys.argv[1:], services)
        except ExpectedError as error:
            inform(ERROR, error)
            sys.exit(error.exit_status)

    def _load_if_listed(self, name: str) -> click.Command | None:
        return load(name) if name in self.commands else None

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)  # click would sort them by name

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, listed, rest = super().resolve_command(ctx, args)
        command = listed and load(str(listed.name))
        if command is not None and not ctx.resilient_parsing:
            for option in overridden_options(command, rest):
                inform(WARNING, f"warning: {option} takes one value, so only the last one is used")
        # All imports are done, because `overridden_options` has imported any subcommand.
        if self._usual_gc_threshold is not None:
            # Move all objects to the oldest generation, or the next collections would scan them.
            # The objects must not stay frozen, because `uninstall` relies on the garbage collector
            # to close an archive that imports have opened.
            gc.freeze()
            gc.unfreeze()
            gc.set_threshold(self._usual_gc_threshold)
            self._usual_gc_threshold = None
        return name, command, rest

    def invoke(self, ctx: click.Context) -> object:
        from ..admin.control.client import on_delay  # imported late: --help does not need it
        from ..admin.control.origin import Origin, current_origin
        from ..log import SentenceFormatter

        prepare_output()
        if lastResort is not None:  # it would print only the name of an event
            lastResort.setFormatter(SentenceFormatter())
        ctx.with_resource(on_delay.set(partial(inform, WARNING)))
        user = next(filter(None, map(os.environ.get, ("SUDO_USER", "USER", "USERNAME"))), None)
        ctx.with_resource(current_origin.set(Origin("cli", user)))
        try:
            return super().invoke(ctx)
        except ExpectedError as error:
            for line in _lines_of(error):
                inform(ERROR, line)
            if HINT in ctx.meta:
                inform(ERROR, ctx.meta[HINT])
            elif rescue := _rescue_of_config(error):
                inform(ERROR, f"If it was deleted, do not stop the server, but run: {rescue}")
            elif ctx.invoked_subcommand in ("check", "serve"):
                _suggest_init(error)
            sys.exit(error.exit_status)
        except ModuleNotFoundError as error:
            from ..privileges.channel import has_root_parent

            # If root has started this command as a service's user, `as_root.advice` has already
            # printed why imports may fail, so no traceback is needed.
            if not has_root_parent():
                raise
            inform(ERROR, f"cannot import {error.name}")
            sys.exit(ExpectedError.exit_status)
        except (OSError, UnicodeError) as error:
            if why := why_unusable(error):
                inform(ERROR, why)
                sys.exit(UsageError.exit_status)
            from ..util.os_errors import describe_os_error

            # Click ends quietly if the reader of the output has exited.
            if not isinstance(error, BrokenPipeError) and (why := describe_os_error(error)):
                inform(ERROR, why)
                sys.exit(ExpectedError.exit_status)
            raise


def _lines_of(error: ExpectedError) -> Sequence[str]:
    """Return the lines of an error, without any advice to change an image in a backup."""
    from ..storage.base import StorageError

    if not (isinstance(error, StorageError) and error.advice and error.subject):
        return error.lines
    from .common.backup_guard import why_unchangeable  # slow: imports the backup package

    if refusal := why_unchangeable(Path(error.subject)):
        return [error.diagnosis, refusal]
    return error.lines


def _rescue_of_config(error: ExpectedError) -> str | None:
    """Return the command that gets a missing config back, if a server may still have it."""
    from ..config.load import ConfigError

    if not (isinstance(error, ConfigError) and isinstance(error.__cause__, FileNotFoundError)):
        return None
    from ..admin.actions.disks.lost_config import used_state_dirs  # slow: imports all formats

    if not used_state_dirs(error.path):
        return None
    return shell.join(("pyiscsi-target", "disk", "rescue", "--config", str(error.path)))


def _suggest_init(error: ExpectedError) -> None:
    """Mention `init` if the config is missing, or was probably written from memory."""
    from ..config.load import ConfigError

    # Skip subclasses: they report that this machine cannot serve a config that is valid.
    if type(error) is not ConfigError:
        return
    if isinstance(error.__cause__, FileNotFoundError):
        command = shell.join(("pyiscsi-target", "init", str(error.__cause__.filename)))
        inform(ERROR, f"To create it, run: {command}")
    elif len(error.problems) > 1:
        inform(ERROR, "To start from a valid config, run: pyiscsi-target init example.toml")


def _print_version(ctx: click.Context, param: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        echo(f"pyiscsi-target, version {__version__}")
        ctx.exit()


def load(name: str) -> click.Command:
    """Import a command."""
    command: click.Command = getattr(import_module(f".{name}", __name__), name)
    prepare(command, name)
    return command


@click.group(
    cls=_Main,
    commands=[
        click.Command(name, short_help=text)
        for section in _COMMANDS.values()
        for name, text in section.items()
    ],
    sections=_COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and exit.",
)
def main() -> None:
    """An iSCSI target in pure Python that provides shared disks for clusters.

    \b
    Examples:
      pyiscsi-target demo failover --web           Watch a failover, without nodes
      pyiscsi-target serve data.vhdx --size 20GiB  Serve a new disk
      pyiscsi-target validate                      Check that a cluster can use it
      pyiscsi-target status                        Show nodes, disks and alerts

    Specify the config as a command's first argument or with --config. Otherwise, commands use
    $PYISCSI_TARGET_CONFIG, ./config.toml, the only config in the current directory, or the config
    of the installed service.
    """
