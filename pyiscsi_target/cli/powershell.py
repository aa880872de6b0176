"""`pyiscsi-target powershell`: print the path of the PowerShell module."""

import io
import os
import sys
from contextlib import suppress
from pathlib import Path

import click

from ..service.program import stable_module_directory
from ..util.errors import ExpectedError
from .common.output import echo, echo_json, json_option

MODULE_DIRECTORY = Path(__file__).absolute().parents[1] / "powershell" / "PyIscsiTarget"


@click.command()
@json_option
def powershell(as_json: bool) -> None:
    """Print the path of the PowerShell module PyIscsiTarget.

    The module provides the cmdlets of Microsoft's iSCSI Target Server, such as
    New-IscsiVirtualDisk. To load it, run:

    \b
        Import-Module (pyiscsi-target powershell)
    """
    path = str(stable_module_directory() or MODULE_DIRECTORY)
    if as_json:
        echo_json({"path": path, "warnings": _warnings()})
        return
    if (encoding := _pipe_encoding()) and isinstance(sys.stdout, io.TextIOWrapper):
        if path.encode(encoding, "replace").decode(encoding) != path:
            raise ExpectedError(
                f"the console's code page cannot represent {path}; instead, run:"
                ' Import-Module ("$(pyiscsi-target powershell --json)" | ConvertFrom-Json).path'
            )
        sys.stdout.reconfigure(encoding=encoding)
    echo(path)


def _warnings() -> list[str]:
    """Return the warnings that the module shows when it is imported."""
    if sys.platform == "win32":
        from ..admin.monitoring.alerts.microsoft_target import port_conflicts
        from ..config.load import load_config
        from .common.config_file import find_config

        with suppress(ExpectedError):  # the first cmdlet reports a config that cannot be read
            if (config := find_config()) is not None:
                return [*port_conflicts(load_config(config))]
    return []


def _pipe_encoding() -> str | None:
    """Return the encoding in which PowerShell reads the output, if it is not the usual one.

    On Windows, PowerShell uses the console's code page, but other commands use the ANSI code page.
    """
    if sys.platform == "win32" and not sys.stdout.isatty():
        return os.device_encoding(2) or "oem"
    return None
