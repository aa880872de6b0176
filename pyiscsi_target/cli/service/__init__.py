"""`pyiscsi-target service`: install and remove a Windows service that runs this copy."""

import sys
from functools import partial
from pathlib import Path

import click

from ...config.load import load_config
from ...service import registration
from ...service.firewall import portal_ports, rule_name
from ...service.program import PRODUCT
from ...util.errors import UsageError
from ..check import check_host
from ..common.backup_guard import protect_server
from ..common.config_file import config_argument
from ..common.group import Group
from ..common.output import echo
from ..common.results import add_result, json_result
from .plans import NOT_WINDOWS, check_name, dry_run_option, perform, windows

_name_option = click.option(
    "--name", default=PRODUCT, show_default=True, callback=check_name, help="Name of the service."
)


@click.group(cls=Group)
def service() -> None:
    """Install or remove a Windows service. Run these commands as an administrator.

    They are for a program that was installed with pip, and for updating a service's settings. To
    install the Windows package, use `pyiscsi-target install`.
    """


@service.command(short_help="Install a service that serves a config.")
@config_argument
@_name_option
@click.option("--firewall", is_flag=True, help="Add a firewall rule for the iSCSI portals.")
@dry_run_option
@json_result
def install(config: Path, name: str, firewall: bool, dry_run: bool) -> None:
    """Install a Windows service that serves CONFIG.

    The service starts at boot and restarts after a failure. It runs under a virtual account that
    is granted access to the directories of CONFIG, its state, its disks and its backups. Run this
    command again after you edit CONFIG to add a directory, or change a port or drain_timeout_s.
    It lists each new grant. The service can edit CONFIG too, so review them with --dry-run.

    For a new service, a directory that holds only CONFIG is restricted to administrators and the
    service. Any other directory is rejected if ordinary users can modify it.

    The service logs to a file next to CONFIG, with the extension .log.

    Exit status: 0 on success, 1 if the service cannot be installed, 2 if CONFIG is invalid.
    """
    system = windows()
    loaded, file = load_config(config), config.resolve()
    protect_server(config, loaded)
    check_host(loaded, config)
    with system.installing():
        plan = registration.plan_service_install(system, name, loaded, file, firewall=firewall)
        add_result(service=name)
        perform(plan, dry_run=dry_run)
    if not firewall:
        ports = ",".join(map(str, portal_ports(loaded)))
        echo("To let initiators connect, add --firewall or run:")
        echo(
            f"  New-NetFirewallRule -DisplayName {rule_name(name)} -Direction Inbound"
            f" -Protocol TCP -LocalPort {ports} -Action Allow"
        )
    if not dry_run:
        echo(f"To start the service, run: Start-Service {name}")


@service.command(short_help="Stop and remove the service.")
@_name_option
@dry_run_option
@json_result
def uninstall(name: str, dry_run: bool) -> None:
    """Stop and remove the Windows service. The config, the disks and the state are not changed."""
    system = windows()
    with system.installing():
        plan = registration.plan_service_uninstall(system, name)
        add_result(service=name)
        perform(plan, dry_run=dry_run)


@service.command(hidden=True)
@_name_option
@click.argument("config", type=click.Path(path_type=Path))
def run(name: str, config: Path) -> None:
    """Run as the service. `__main__` handles the command line that `service install` registers."""
    if sys.platform != "win32":
        raise UsageError(NOT_WINDOWS)
    from ...service import host
    from . import server

    host.run_service(name, partial(server.serve, config))
