"""`pyiscsi-target settings`: list settings, and change those of the server."""

from pathlib import Path

import click

from ..admin.actions.settings import list_settings
from ..config.load import load_config
from .common import completion
from .common.config_file import config_argument
from .common.group import Group
from .common.options import INITIATOR_NAME
from .common.output import echo_json, json_option, print_table
from .common.results import errors_as_json

_ACTIONS = {
    "change": "admin.actions.server_settings:ChangeServer",
}
_EFFECTS = {None: "", "reopens": "reopens the disk", "restarts": "requires a restart"}


@click.command("list", short_help="List the settings of the server, a disk or a target.")
@config_argument
@click.option("--disk", shell_complete=completion.disks, help="List the settings of this disk.")
@click.option("--target", shell_complete=completion.targets, help="List those of this target.")
@click.option(
    "--initiator",
    type=INITIATOR_NAME,
    help="List those of this entry in the target's allowed initiators.",
)
@json_option
def settings_list(
    config: Path, disk: str | None, target: str | None, initiator: str | None, as_json: bool
) -> None:
    """List the settings in the config, with their values. By default, those of the server.

    To change them, use `settings change`, `disk change` or `target change`. The configuration
    reference describes each key, and so does --json.
    """
    with errors_as_json(as_json, config):
        found = list_settings(load_config(config), config, disk, target, initiator)
    if as_json:
        echo_json({"settings": found})
        return
    rows = []
    for setting in found:
        value = ", ".join(setting["values"]) + (" (default)" if setting["is_default"] else "")
        rows.append((setting["key"], value.lstrip(), _EFFECTS[setting["effect"]]))
    print_table(("Setting", "Value", "A change"), rows)


@click.group(cls=Group, commands=[settings_list], on_demand=_ACTIONS)
def settings() -> None:
    """List settings, and change those of the server."""
