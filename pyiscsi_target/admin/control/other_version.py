"""What to tell the user when the running server is not the version that is installed."""

from .command_line import command_line
from .messages import Json

_COPYING = '"Copying a disk over iSCSI" in docs/how-to/emergencies.md'

TOO_OLD = (
    "the running server is too old for this command, which cannot tell whether stopping it is safe;"
    " nothing was changed. If an image was moved or deleted while it ran, it may have the only"
    f" copy, so first follow {_COPYING}. Then stop it with its service manager or Ctrl-C"
)


def restart_advice(status: Json) -> str:
    """Return the next step for the server that has reported `status`, without a final period."""
    file = status["server"]["config"]
    config = [file] if file else []
    if status["if_stopped"]["harmful"]:
        return (
            "Do not stop the server, because it may have the only copy of a disk. Run"
            f" `{command_line('status', *config)}`, and follow its alerts. If `disk rescue` cannot"
            f" save the disk, see {_COPYING}"
        )
    check = command_line("stop", *config, "--dry-run")
    return f"Run `{check}`, and if nothing would be lost, restart the server"
