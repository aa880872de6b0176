"""The alert for Microsoft's iSCSI Target Server, which competes for the port at the next boot."""

import sys
from collections.abc import Iterator

from ....config.model import Config
from .alert import Alert

SERVICE = "WinTarget"
_PORT = 3260


def find(config: Config) -> Iterator[Alert]:
    """Yield the alert, if it applies. Reads one registry value."""
    if sys.platform != "win32" or all(portal.port != _PORT for portal in config.server.portals):
        return
    from ....windows import services

    if services.starts_at_boot(SERVICE):
        yield Alert(
            "port_contested",
            f"Microsoft's iSCSI Target Server (service {SERVICE}) starts with Windows, and may take"
            f" port {_PORT} at the next boot.",
            "If you do not use it, disable it from an elevated PowerShell:",
            f"Set-Service {SERVICE} -StartupType Disabled",
        )


def port_conflicts(config: Config) -> Iterator[str]:
    """Yield the alert as one line, for a command's warnings."""
    return (f"{conflict.text} {conflict.remedy} {conflict.command}" for conflict in find(config))
