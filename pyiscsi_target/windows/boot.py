"""Windows' boot counter, which takes the place of Linux's boot ID."""

import sys
import winreg

assert sys.platform == "win32"  # for mypy

_KEY = r"SYSTEM\CurrentControlSet\Control\Session Manager\Memory Management\PrefetchParameters"


def boot_count() -> str:
    """Return how often Windows has booted, or an empty string if it does not count that."""
    try:
        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, _KEY) as key:
            count, _ = winreg.QueryValueEx(key, "BootId")
    except OSError:
        return ""
    return str(count)
