"""`pyiscsi-target service`: install, remove and run the Windows service."""

import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from ...config.load import load_config
from ...util.errors import ExpectedError, UsageError
from ..check import check_host
from ..config_file import config_argument
from ..group import Group
from ..output import echo
from ..results import add_result, json_result

_NOT_WINDOWS = "services exist only on Windows; on Linux, use: pyiscsi-target systemd CONFIG"


def _check_name(context: click.Context, parameter: click.Parameter, name: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,79}", name):
        raise click.BadParameter("use up to 80 letters, digits, dots, hyphens and underscores")
    return name


_name_option = click.option(
    "--name",
    default="pyiscsi-target",
    show_default=True,
    callback=_check_name,
    help="Name of the service.",
)
_dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Run the checks and list the changes without making them."
)


@click.group(cls=Group)
def service() -> None:
    """Install or remove the Windows service. Run these commands as an administrator."""


@service.command(short_help="Install a service that serves a config.")
@config_argument
@_name_option
@click.option("--firewall", is_flag=True, help="Add a firewall rule for the iSCSI portals.")
@_dry_run_option
@json_result
def install(config: Path, name: str, firewall: bool, dry_run: bool) -> None:
    """Install a Windows service that serves CONFIG.

    The service starts at boot and restarts after a failure. It runs under a virtual account that
    is granted access to the directories of CONFIG, its state, its disks and its backups. Run this
    command again after you add a directory or a backup job to CONFIG, or change a port or
    drain_timeout_s.

    The service logs to a file next to CONFIG, with the extension .log.

    Exit status: 0 on success, 1 if the service cannot be installed, 2 if CONFIG is invalid.
    """
    if sys.platform != "win32":
        raise UsageError(_NOT_WINDOWS)
    from ...service import windows_install

    loaded, file = load_config(config), config.resolve()
    check_host(loaded, config)
    steps = windows_install.install_steps(name, loaded, file, firewall=firewall)
    for warning in windows_install.warnings_about(loaded, file):
        echo(f"Warning: {warning}", err=True)
    _perform(name, steps, dry_run=dry_run)
    if not firewall:
        rule, ports = windows_install.rule_name(name), windows_install.portal_ports(loaded)
        echo("To let initiators connect, add --firewall or run:")
        echo(
            f"  New-NetFirewallRule -DisplayName {rule} -Direction Inbound"
            f" -Protocol TCP -LocalPort {ports} -Action Allow"
        )
    if not dry_run:
        echo(f"To start the service, run: Start-Service {name}")


@service.command(short_help="Stop and remove the service.")
@_name_option
@_dry_run_option
@json_result
def uninstall(name: str, dry_run: bool) -> None:
    """Stop and remove the Windows service. The config, the disks and the state are not changed."""
    if sys.platform != "win32":
        raise UsageError(_NOT_WINDOWS)
    from ...service import windows_install

    _perform(name, windows_install.uninstall_steps(name), dry_run=dry_run)


@service.command(hidden=True)
@_name_option
@click.argument("config", type=click.Path(path_type=Path))
def run(name: str, config: Path) -> None:
    """Run as the service. Only the service control manager can start this command."""
    if sys.platform != "win32":
        raise UsageError(_NOT_WINDOWS)
    from . import host

    host.run_service(name, config)


def _perform(
    name: str, steps: Sequence[tuple[str, Callable[[], object]]], *, dry_run: bool
) -> None:
    add_result(service=name, steps=[description for description, _ in steps])
    for description, perform in steps:
        if not dry_run:
            try:
                perform()
            except OSError as error:
                raise ExpectedError(f"cannot {description}: {error.strerror}") from error
        echo(f"{'Will' if dry_run else 'Done:'} {description}")
    if dry_run:
        echo("Dry run: nothing was changed.")
