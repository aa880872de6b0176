"""Starts the web UI of a server, and tells the administrator how to reach it."""

import asyncio
import logging
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from ...admin.hosting.web_process import Https, WebProcess, url_for_passwords, web_endpoint
from ...admin.hosting.web_secrets.files import secrets_directory
from ...admin.hosting.web_secrets.password import PasswordStore
from ...config.model import Config
from ...config.pipe import is_pipe
from ...config.values import Endpoint
from ...log import LogFormat, log_event
from ...server.portal import ONLY_COPY_WARNING, is_port_conflict
from ...util.errors import ExpectedError
from ...util.os_errors import reason
from ...util.own_command import own_command
from ..common.output import echo
from ..web import SETUP_LINK_LIMITS, address_notes

WEB_RETRY_S = 1.0

_log = logging.getLogger(__name__)
# The setup link is logged outside the package's logger, because every user of the web UI can list
# that logger's events.
_private_log = logging.getLogger("setup")


async def start_web(
    config: Config, file: Path, log_format: LogFormat, allow_faults: bool
) -> WebProcess | None:
    """Start the web UI. If that fails, the disks are served anyway."""
    endpoint, metrics = web_endpoint(config.server), config.server.metrics
    if endpoint is None and metrics is None:
        return None
    create = partial(
        WebProcess,
        endpoint,
        config.server.state_dir,
        metrics=metrics,
        allows_faults=allow_faults,
        log_format=log_format,
        config=None if is_pipe(file) else file,
        https=Https.of(config.server),
    )
    try:
        try:
            web = create()
        except OSError:  # the web process of a killed server needs a moment to exit
            await asyncio.sleep(WEB_RETRY_S)
            web = create()
    except (OSError, ExpectedError) as error:
        # If the certificate is unusable, run without the web UI. Never fall back to HTTP or to
        # another certificate.
        _log_failure(error, endpoint, metrics)
        return None
    web.start()
    _log_addresses(web)
    return web


def _log_failure(error: OSError | ExpectedError, *endpoints: Endpoint | None) -> None:
    hint: str | None
    if isinstance(error, OSError):  # binding the address or opening the token file has failed
        file, why = error.filename, reason(error)
        hint = None if file else "set `web` in the config to another address, or to `false`"
        if hint and is_port_conflict(error):
            hint += f". {ONLY_COPY_WARNING}"
    else:
        file, why, hint = None, str(error), "correct the certificate, and restart the server"
    address = ", ".join(dict.fromkeys(str(endpoint) for endpoint in endpoints if endpoint))
    log_event(_log, logging.WARNING, "no_web", address=address, file=file, reason=why, hint=hint)


def _log_addresses(web: WebProcess) -> None:
    if web.url is not None:
        log_event(_log, logging.INFO, "web", url=web.url)
    if (certificate := web.certificate) is not None:
        log_event(_log, logging.INFO, "certificate", fingerprint=certificate.fingerprint)
        if certificate.expires_at < datetime.now(UTC):
            why = f"it expired on {certificate.expires_at:%Y-%m-%d}"
            log_event(_log, logging.WARNING, "certificate_unusable", reason=why)
    if web.metrics_url is not None:
        address = urlsplit(web.metrics_url).netloc
        log_event(_log, logging.INFO, "metrics", address=address, url=web.metrics_url)


def renew_setup_link(config: Config, file: Path, web: WebProcess | None) -> str | None:
    """Revoke the previous setup link. Log and return a new one if the server is still empty.

    Whoever can read the log can use the link, so there must be nothing to take over yet.
    """
    store = PasswordStore(secrets_directory(config.server.state_dir))
    try:
        store.revoke_setup_link()
        if web is None or web.url is None or is_pipe(file):
            return None
        url = url_for_passwords(web.url, config.server.web)
        if url is None or config.targets or store.has_password():
            return None
        link = store.new_setup_link(url)
    except OSError as error:
        log_event(_log, logging.ERROR, "sign_in_error", file=error.filename, reason=reason(error))
        return None
    hint = f"open it to set the administrator password; it {SETUP_LINK_LIMITS}"
    log_event(_private_log, logging.INFO, "setup_link", url=link, hint=hint)
    return link


def print_web_address(config: Config, web: WebProcess | None) -> None:
    if web is not None and web.url is not None:
        echo(f"Web UI: {web.url}")
        fingerprint = web.certificate.fingerprint if web.certificate else None
        for line in address_notes(web.url, config.server.web, fingerprint):
            echo(line)


def print_first_steps(
    config: Config, file: Path, web: WebProcess | None, setup_link: str | None
) -> None:
    """Explain how to set up an empty server. No token is shown: even a terminal may be logged."""
    state_dir = config.server.state_dir
    if web is None or web.url is None or is_pipe(file):
        echo("There are no targets yet. To create one, run:")
        echo(own_command("target", "add", file, "NAME"))
    elif setup_link is not None:
        echo("There are no targets yet. To set the administrator password, open this link:")
        echo(setup_link)
        echo(f"The link {SETUP_LINK_LIMITS}. To get a new one, restart the server or run:")
        echo(own_command("web", file, "--setup"))
    elif PasswordStore(secrets_directory(state_dir)).has_password():
        echo("There are no targets yet. To create one, sign in to the web UI.")
    else:
        echo("There are no targets yet. To create one, open the URL that this command prints:")
        echo(own_command("web", file, "--admin"))
