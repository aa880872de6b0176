"""`pyiscsi-target uninstall`: remove the Windows package."""

import click

from ..service.uninstaller import Uninstallation
from .common.output import echo
from .common.results import add_result, json_result
from .service.plans import dry_run_option, perform, windows


@click.command()
@dry_run_option
@json_result
def uninstall(dry_run: bool) -> None:
    """Remove the Windows package. Run it as an administrator.

    Stops and removes the services that run the installed program, and removes their firewall rules,
    the PATH entry, the PowerShell module and the program's files. Configs, disks, state and backups
    are never changed.
    """
    system = windows()
    with system.installing():
        uninstallation = Uninstallation(system)
        kept = [
            {"name": uninstalled.name, "config": str(uninstalled.config)}
            for uninstalled in uninstallation.services
        ]
        add_result(services=kept)
        perform(uninstallation.plan, dry_run=dry_run)
    if dry_run:
        return
    add_result(files_in_use=len(uninstallation.in_use))
    if uninstallation.in_use:
        echo("The program files that are in use will be deleted when Windows restarts.")
    for service in uninstallation.services:
        echo(f"{service.config} and its disks, state and backups were kept. To serve them again:")
        echo(f'  .\\pyiscsi-target install --name {service.name} --config "{service.config}"')
