"""Rejects paths that are valid file names but were written for a shell, a browser or another OS.

Such a path would otherwise create a new, empty disk in an oddly named directory.
"""

import os
import re
from urllib.parse import unquote

from ...storage.schemes import SCHEMES

_URL = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+)://")
_VARIABLE = re.compile(r"(?:^|(?<=[/\\]))(?:\$\{?[A-Za-z_]\w*\}?|%\w+%)")
_DRIVE = re.compile(r"[A-Za-z]:[\\/]|\\\\")


def reject_foreign_path(path: str) -> None:
    """Raise ValueError if a nonexistent path is most likely not meant literally."""
    scheme, colon, rest = path.partition(":")
    if colon and scheme not in SCHEMES and scheme.strip().lower() in SCHEMES:
        raise ValueError(f"has {scheme!r} instead of {scheme.strip().lower()!r}; correct it")
    if url := _URL.match(path):
        if url[1].lower() == "file":
            local = "/" + unquote(rest).lstrip("/")
            raise ValueError(f"is a URL; write only the path: {local!r}")
        raise ValueError("is a URL; write the path of a file or device on the server")
    if variable := _VARIABLE.search(path):
        home = variable[0].strip("${}%") in ("HOME", "USERPROFILE") and variable.start() == 0
        instead = repr("~" + path[variable.end() :]) if home else "its value"
        raise ValueError(f"contains {variable[0]}, but variables are not expanded; write {instead}")
    if os.sep == "/" and _DRIVE.match(path):
        raise ValueError("is a Windows path; write the file's path on the server")
    if os.sep == "/" and "\\" in path:
        instead = path.replace("\\", "/")
        raise ValueError(f"uses backslashes as separators; write {instead!r}")
