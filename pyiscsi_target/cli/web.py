"""`pyiscsi-target web`: print the URL of the web UI, or a link that sets its password."""

from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

import click

from ..admin.control import ControlError, NotRunning, ask
from ..admin.control.events import report_event
from ..admin.hosting.grants.plan import services_of
from ..admin.hosting.web_process import (
    ADMIN_TOKEN_FILE,
    TOKEN_FILE,
    Https,
    url_for_passwords,
    url_with_token,
)
from ..admin.hosting.web_secrets.files import secrets_directory
from ..admin.hosting.web_secrets.password import SETUP_LINK_S, PasswordStore
from ..config.load import load_config
from ..config.model import ServerConfig
from ..config.values import Endpoint
from ..server.local_addresses import on_container_network
from ..service.firewall import blocked_link
from ..util.errors import ExpectedError
from ..util.os_errors import reason
from .common.config_file import config_argument
from .common.output import echo, notice

SETUP_LINK_LIMITS = f"works once and expires in {SETUP_LINK_S // 60} minutes"


@click.command()
@config_argument
@click.option("--admin", is_flag=True, help="Include the admin token, which permits changes.")
@click.option("--setup", is_flag=True, help="Print a link that sets the administrator password.")
@click.option(
    "--reset-password",
    is_flag=True,
    help="Remove the administrator password, end all sign-ins, and print a link that sets a new"
    " password.",
)
def web(config: Path, admin: bool, setup: bool, reset_password: bool) -> None:
    """Print the URL of the running server's web UI.

    The URL contains an access token, so keep it secret. Other computers need the token or the
    administrator password to view the web UI. With --admin, anyone who has the URL can also change
    the disks and CONFIG. With HTTPS, the certificate's fingerprint is printed to standard error.
    """
    if admin + setup + reset_password > 1:
        raise click.UsageError("use only one of --admin, --setup and --reset-password")
    server = load_config(config).server
    try:
        if reset_password:
            _reset_password(config, server)
        elif setup:
            _print_setup_link(config, server)
        else:
            url, token_file = (
                running_url(config, server),
                ADMIN_TOKEN_FILE if admin else TOKEN_FILE,
            )
            echo(url_with_token(url, server.state_dir, token_file))
            _print_notes(url, server)
    except OSError as error:
        if error.filename is None:
            raise
        raise ExpectedError(f"{error.filename}: {reason(error)}") from error


def address_notes(url: str, endpoint: Endpoint | None, fingerprint: str | None) -> Iterator[str]:
    """Yield what the administrator needs to know before opening the web UI at `url`."""
    if fingerprint is not None:
        yield f"Certificate fingerprint (SHA-256): {fingerprint}"
    is_wildcard = endpoint is not None and ip_address(endpoint.host).is_unspecified
    if is_wildcard and on_container_network():
        yield (
            f"If you published the port, replace {urlsplit(url).hostname} with the name or address"
            " of the container's host."
        )


def running_url(config: Path, server: ServerConfig) -> str:
    url: str | None = ask(server.state_dir, "status")["server"]["web"]
    if url is None:
        raise ControlError(
            f"{config}: the web UI is not running: either `web` is false, or it failed to start"
            " (see event=no_web in the log)"
        )
    return url


def fingerprint_of(url: str, server: ServerConfig) -> str | None:
    """Return the fingerprint of the certificate, if the web UI at `url` has one."""
    https = Https.of(server)
    if https is not None and urlsplit(url).scheme == "https":
        try:
            return https.certificate(server.state_dir).fingerprint()
        except ExpectedError as error:  # the URL is valid anyway
            echo(f"Warning: cannot read the certificate: {error}", err=True)
    return None


def _print_notes(url: str, server: ServerConfig) -> None:
    for line in address_notes(url, server.web, fingerprint_of(url, server)):
        notice(line)


def new_setup_link(config: Path, server: ServerConfig, web_url: str) -> str:
    """Return a link that sets the password of the web UI at `web_url`."""
    url = url_for_passwords(web_url, server.web)
    if url is None:
        raise ControlError(
            f"{config}: the web UI accepts passwords only over HTTPS or loopback; set"
            " `web_https = true` in [server], and restart the server"
        )
    store = PasswordStore(secrets_directory(server.state_dir))
    if store.has_password():
        raise ExpectedError(
            "the administrator password is already set; to replace it, use --reset-password"
        )
    return store.new_setup_link(url)


def _print_setup_link(config: Path, server: ServerConfig) -> None:
    link = new_setup_link(config, server, running_url(config, server))
    echo(link)
    notice(f"Open this link to set the administrator password. It {SETUP_LINK_LIMITS}.")
    _print_notes(link, server)
    for warning in blocked_link(link, services_of(config)):
        echo(f"Warning: {warning}", err=True)


def _reset_password(config: Path, server: ServerConfig) -> None:
    """Remove the administrator password, and print a link that sets a new one.

    The password is removed even if no link can be printed, because it may have been stolen.
    """
    if PasswordStore(secrets_directory(server.state_dir)).remove_password():
        notice("The administrator password was removed, and all sign-ins were ended.")
        report_event(server.state_dir, "password_removed")
    else:
        notice("No administrator password was set.")
    try:
        _print_setup_link(config, server)
    except NotRunning:
        notice("To set a new one, start the server and run `pyiscsi-target web --setup`.")
