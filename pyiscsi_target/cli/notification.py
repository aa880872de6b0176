"""`pyiscsi-target notification`: manage the recipients of alerts."""

from pathlib import Path

import click

from ..admin.actions.inventory import current_status
from ..admin.control.command_line import command_line
from ..config.load import load_config
from .actions import add_commands
from .config_file import config_argument
from .group import Group
from .output import echo, echo_json, json_option, print_table


@click.group(cls=Group)
def notification() -> None:
    """Manage where alerts are sent. A running server applies changes immediately."""


@notification.command("list", short_help="List notifications and their delivery errors.")
@config_argument
@json_option
def list_notifications(config: Path, as_json: bool) -> None:
    """List the notifications in CONFIG, and why deliveries are failing. URLs are never shown."""
    loaded = load_config(config)
    status = current_status(loaded)
    running = [] if status is None else status.get("notifications", [])
    errors = {one["name"]: one["error"] for one in running}
    rows = [
        (name, one.recipient.service.name, errors.get(name))
        for name, one in loaded.notifications.items()
    ]
    if as_json:
        entries = [dict(zip(("name", "service", "error"), row, strict=True)) for row in rows]
        echo_json({"running": status is not None, "notifications": entries})
    elif rows:
        table = [(name, service, error or "-") for name, service, error in rows]
        print_table(("Notification", "Service", "Delivery error"), table)
    else:
        add = command_line("notification", "add", str(config), "NAME")
        echo(f"No notifications. To add one, run: {add}")


add_commands(notification)
