"""Reads the settings of Windows Firewall, and its classification of the networks."""

import os
import subprocess
import sys
import winreg
from contextlib import suppress
from pathlib import Path

from .firewall_policy import Network, Policy, Rule, parse_rule

assert sys.platform == "win32"  # for mypy

_LOCAL = r"SYSTEM\CurrentControlSet\Services\SharedAccess\Parameters\FirewallPolicy"
_GROUP_POLICY = r"SOFTWARE\Policies\Microsoft\WindowsFirewall"
_LOCAL_NAMES = {"domain": "Domain", "private": "Standard", "public": "Public"}
_WIRELESS = "71"  # IF_TYPE_IEEE80211
_QUERY_S = 30
_NETWORKS = (
    "$ErrorActionPreference = 'Stop'; foreach ($it in Get-NetConnectionProfile) {"
    " $at = @{ InterfaceIndex = $it.InterfaceIndex; ErrorAction = 'Ignore' };"
    " $type = (Get-NetAdapter @at -IncludeHidden).InterfaceType;"
    " Get-NetIPAddress @at | % { '{0},{1},{2}' -f $_.IPAddress, $it.NetworkCategory, $type } };"
    " exit 0"
)


def read_policy() -> Policy:
    """Return the firewall's settings. Needs no elevation, and never raises."""
    settings = {
        name: _values(rf"{_LOCAL}\{local}Profile") | _values(rf"{_GROUP_POLICY}\{name}Profile")
        for name, local in _LOCAL_NAMES.items()
    }
    return Policy(settings, _rules(_LOCAL), _rules(_GROUP_POLICY) + _rules(rf"{_LOCAL}\Mdm"))


def read_networks() -> dict[str, Network]:
    """Return the networks that Windows has classified, by local address. Takes a few seconds.

    Raises OSError or SubprocessError.
    """
    shell = Path(os.environ["SYSTEMROOT"], "System32/WindowsPowerShell/v1.0/powershell.exe")
    output = subprocess.check_output(
        [shell, "-NoProfile", "-NonInteractive", "-Command", _NETWORKS],
        stdin=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        timeout=_QUERY_S,
    )
    rows = (line.split(",") for line in output.decode("ascii", "replace").lower().splitlines())
    return {
        address.partition("%")[0]: Network(
            category.removesuffix("authenticated"), "wireless" if kind == _WIRELESS else "lan"
        )
        for address, category, kind in (row for row in rows if len(row) == 3)
    }


def _rules(store: str) -> list[Rule]:
    return [parse_rule(str(text)) for text in _values(rf"{store}\FirewallRules").values()]


def _values(name: str) -> dict[str, object]:
    with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, name) as key:
        found = (winreg.EnumValue(key, index) for index in range(winreg.QueryInfoKey(key)[1]))
        return {name: value for name, value, _ in found}
    return {}
