"""`pyiscsi-target install`: install or upgrade the Windows package."""

import os
from pathlib import Path
from typing import Any

import click

from .. import __version__
from ..admin.hosting.web_secrets.files import secrets_directory
from ..admin.hosting.web_secrets.password import PasswordStore
from ..config.model import ServerConfig
from ..config.tables.fields import WEB_PORT
from ..service.firewall import blocked_link
from ..service.installer import Installation, Request
from ..service.program import PRODUCT, Package
from ..service.steps import describe
from ..util.errors import ExpectedError
from .check import HostError, check_host
from .common.config_file import optional_config_argument
from .common.options import WEB, portal_option
from .common.output import echo
from .common.results import add_result, json_result
from .service.plans import check_name, dry_run_option, perform, windows
from .web import SETUP_LINK_LIMITS, fingerprint_of, new_setup_link, running_url


def _absolute(context: click.Context, parameter: click.Parameter, path: str | None) -> Path | None:
    if path == "":  # probably an unset shell variable
        raise click.BadParameter("must not be empty")
    return None if path is None else Path(os.path.abspath(path))


@click.command()
@optional_config_argument
@click.option(
    "--data-dir",
    type=click.Path(),
    metavar="DIRECTORY",
    callback=_absolute,
    help="Directory for the config, the state and new disks."
    rf"  [default: %ProgramData%\{PRODUCT}]",
)
@click.option(
    "--name",
    callback=check_name,
    help=f"Name of the service.  [default: the existing service, or {PRODUCT}]",
)
@portal_option
@click.option(
    "--web",
    type=WEB,
    metavar="HOST:PORT|off",
    help=f"Address of the web UI, or `off` to disable it.  [default: 0.0.0.0:{WEB_PORT}]",
)
@click.option(
    "--firewall/--no-firewall",
    default=None,
    help="Open the ports of the portals and the web UI.  [default: except in an upgrade]",
)
@click.option(
    "--autoload-module/--no-autoload-module",
    default=None,
    help="Make every PowerShell session load the module automatically, in place of Microsoft's"
    " IscsiTarget.  [default: unchanged]",
)
@click.option("--allow-downgrade", is_flag=True, help="Replace a newer version.")
@dry_run_option
@json_result
def install(config: Path | None, dry_run: bool, **options: Any) -> None:
    """Install or upgrade the Windows package. Run it as an administrator, from the unpacked zip.

    Copies the program to Program Files, adds it to PATH, creates a data directory with an empty
    config, starts the service, opens the firewall, and prints the web UI's setup link. On public
    networks, only iSCSI is opened, and only to the local subnet. --portal and --web apply to a new
    config only. To serve an existing config instead, specify CONFIG.

    An existing service keeps its config, its settings and its permissions. If it is running, it is
    restarted with this version, or again with the previous one if this one fails to start. If the
    command is interrupted, run it again.

    Exit status: 0 on success, 1 if the installation has failed, 2 if the config is invalid.
    """
    request = Request(config=config and config.absolute(), **options)
    if request.config and request.data_dir:
        raise click.UsageError("CONFIG and --data-dir cannot be used together")
    system = windows()
    with system.installing():
        installation = Installation(system, Package.running(__version__), request)
        service = installation.service
        add_result(
            config=service.config,
            service=service.name,
            program=installation.program.launcher,
            version=__version__,
            previous_version=installation.previous_version,
            running=None,
            setup_link=None,
            fingerprint=None,
        )
        if service.config.exists():
            try:
                check_host(installation.config, service.config)
            except HostError as error:  # one broken disk must not prevent an upgrade
                installation.plan.warnings += error.lines
        perform(installation.plan, dry_run=dry_run)
    if dry_run:
        return
    add_result(running=installation.will_run)
    echo(f"{PRODUCT} {__version__} is installed. Its config is {service.config}.")
    if installation.previous_version is None:
        echo(f"To run {PRODUCT} commands, open a new elevated shell.")
    if not installation.will_run:
        echo(f"To start the service, run: Start-Service {service.name}")
    elif installation.config.server.web is not None:
        try:
            print_web_address(service.config, installation.config.server, [service.name])
        except (OSError, ExpectedError) as error:
            echo(
                f"Warning: cannot show the web UI's link: {describe(error)}; to get a setup link"
                f" later, run: {PRODUCT} web --setup",
                err=True,
            )


def print_web_address(file: Path, server: ServerConfig, services: list[str]) -> None:
    """Print the web UI's address, or a setup link. The Debian package uses this too."""
    url = running_url(file, server)
    if PasswordStore(secrets_directory(server.state_dir)).has_password():
        echo(f"Web UI: {url}")
    else:
        add_result(setup_link=(link := new_setup_link(file, server, url)))
        echo(f"To set the administrator password, open this link. It {SETUP_LINK_LIMITS}.")
        echo(f"  {link}")
        for warning in blocked_link(link, services):
            echo(f"Warning: {warning}", err=True)
    if fingerprint := fingerprint_of(url, server):
        add_result(fingerprint=fingerprint)
        echo(f"Certificate fingerprint (SHA-256): {fingerprint}")
