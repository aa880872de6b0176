"""The machine-wide settings that an installer changes. Failures raise OSError."""

import ctypes
import sys
import winreg
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ctypes import c_size_t, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, UINT
from pathlib import Path

from .api import closing, kernel32

assert sys.platform == "win32"  # for mypy

_ENVIRONMENT = r"SYSTEM\CurrentControlSet\Control\Session Manager\Environment"
_APPS = r"SOFTWARE\Microsoft\Windows\CurrentVersion\Uninstall"
_ERROR_ACCESS_DENIED, _ERROR_ALREADY_EXISTS = 5, 183
_MOVEFILE_DELAY_UNTIL_REBOOT = 0x4
_HWND_BROADCAST, _WM_SETTINGCHANGE, _SMTO_ABORTIFHUNG = 0xFFFF, 0x1A, 0x2
_BROADCAST_TIMEOUT_MS = 1000  # for each window

_create_mutex = kernel32["CreateMutexW"]
_create_mutex.restype, _create_mutex.argtypes = HANDLE, (c_void_p, BOOL, LPCWSTR)
_move_file = kernel32["MoveFileExW"]
_move_file.restype, _move_file.argtypes = BOOL, (LPCWSTR, LPCWSTR, DWORD)


@contextmanager
def machine_lock(name: str) -> Iterator[bool]:
    """Take a machine-wide lock for the block, without waiting, and yield whether that succeeded.

    The lock is released if its process ends.
    """
    handle = _create_mutex(None, False, rf"Global\{name}")
    error = ctypes.get_last_error()
    if handle:
        with closing(handle, kernel32.CloseHandle):
            yield error != _ERROR_ALREADY_EXISTS
    elif error == _ERROR_ACCESS_DENIED:  # another account has created the mutex
        yield False
    else:
        raise ctypes.WinError(error)


def read_path() -> str:
    """Return the machine's PATH without expanding its variables."""
    return _value(_ENVIRONMENT, "Path") or ""


def write_path(value: str) -> None:
    """Set the machine's PATH, and have Explorer pass it to the programs that it starts."""
    with winreg.CreateKey(winreg.HKEY_LOCAL_MACHINE, _ENVIRONMENT) as key:
        winreg.SetValueEx(key, "Path", 0, winreg.REG_EXPAND_SZ, value)
    send = ctypes.WinDLL("user32").SendMessageTimeoutW
    send.argtypes = (HANDLE, UINT, c_size_t, LPCWSTR, UINT, UINT, c_void_p)
    message = (_WM_SETTINGCHANGE, 0, "Environment")
    send(_HWND_BROADCAST, *message, _SMTO_ABORTIFHUNG, _BROADCAST_TIMEOUT_MS, None)


def expand(text: str) -> str:
    return winreg.ExpandEnvironmentStrings(text)


def app_value(app: str, name: str) -> str | None:
    """Return a property of an entry under "Installed apps", or None if there is none."""
    return _value(rf"{_APPS}\{app}", name)


def list_app(app: str, **properties: str) -> None:
    """Add or update an entry under "Installed apps"."""
    with winreg.CreateKey(winreg.HKEY_LOCAL_MACHINE, rf"{_APPS}\{app}") as key:
        for name in ("NoModify", "NoRepair"):
            winreg.SetValueEx(key, name, 0, winreg.REG_DWORD, 1)
        for name, value in properties.items():
            winreg.SetValueEx(key, name, 0, winreg.REG_SZ, value)


def unlist_app(app: str) -> None:
    with suppress(FileNotFoundError):
        winreg.DeleteKey(winreg.HKEY_LOCAL_MACHINE, rf"{_APPS}\{app}")


def delete_at_restart(path: Path) -> None:
    """Have a file, or a directory that is empty by then, deleted when Windows next starts."""
    if not _move_file(str(path), None, _MOVEFILE_DELAY_UNTIL_REBOOT):
        raise ctypes.WinError(ctypes.get_last_error())


def _value(key_name: str, name: str) -> str | None:
    try:
        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, key_name) as key:
            return str(winreg.QueryValueEx(key, name)[0])
    except FileNotFoundError:
        return None
