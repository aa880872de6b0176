"""`pyiscsi-target web`: print the URL of the web UI."""

from pathlib import Path

import click

from ..admin.control import ControlError, ask
from ..admin.web_process import ADMIN_TOKEN_FILE, TOKEN_FILE, url_with_token
from ..config.load import load_config
from .config_file import config_argument
from .output import echo


@click.command()
@config_argument
@click.option("--admin", is_flag=True, help="Include the admin token, which permits changes.")
def web(config: Path, admin: bool) -> None:
    """Print the URL of the running server's web UI.

    The URL contains an access token, so keep it secret. Other computers need the token to view the
    web UI. With --admin, anyone who has the URL can also change the disks and CONFIG.
    """
    state_dir = load_config(config).server.state_dir
    url = ask(state_dir, "status")["server"]["web"]
    if url is None:
        raise ControlError(
            f"{config}: the web UI is not running: either `web` is false, or it failed to start"
            " (see event=no_web in the log)"
        )
    echo(url_with_token(url, state_dir, ADMIN_TOKEN_FILE if admin else TOKEN_FILE))
