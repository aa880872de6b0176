"""Reads systemd's unit files and their drop-ins (systemd.unit(5)). All functions block.

`systemctl show` would need a running systemd, which a chroot or an image build does not have.
"""

import glob
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

# In order of precedence. The first has the administrator's units.
DIRECTORIES = tuple(
    Path(prefix, "systemd/system") for prefix in ("/etc", "/run", "/usr/local/lib", "/usr/lib")
)

Settings = dict[str, list[str]]
"""A unit's settings: for each key, the words of all assignments since its last empty one."""

# Unlike other keys, these are not reset by an empty assignment.
_DEPENDENCIES = ("After", "Before", "RequiresMountsFor")


def local_services() -> list[str]:
    """Return the names of the service units that an administrator has installed."""
    return sorted(glob.glob("*.service", root_dir=DIRECTORIES[0]))


def settings_of(unit: str) -> Settings:
    """Return the settings of a unit with its drop-ins.

    For a masked unit, these are the settings of the unit file that the mask hides.
    """
    files = [directory / unit for directory in DIRECTORIES]
    files = [file for file in files if os.path.isfile(file) and os.path.getsize(file)][:1]
    drop_ins: dict[str, Path] = {}
    for directory in DIRECTORIES:
        for name in glob.glob("*.conf", root_dir=directory / f"{unit}.d"):
            drop_ins.setdefault(name, directory / f"{unit}.d" / name)
    files += [drop_ins[name] for name in sorted(drop_ins)]
    settings: Settings = {}
    for file in files:
        for key, words in _assignments(file):
            if words or key in _DEPENDENCIES:
                settings.setdefault(key, []).extend(words)
            else:
                settings.pop(key, None)
    return settings


def last(settings: Settings, key: str) -> str | None:
    """Return the value of a key that takes a single word."""
    words = settings.get(key)
    return words[-1] if words else None


def _assignments(file: Path) -> Iterator[tuple[str, list[str]]]:
    try:
        text = os.fsdecode(file.read_bytes())
    except OSError:
        return
    text = re.sub(r"(?m)^\s*[#;].*\n?", "", text).replace("\\\n", " ")
    for line in text.split("\n"):
        key, is_assignment, value = line.partition("=")
        if is_assignment:
            yield key.strip(), _words(key.strip(), value.replace("%%", "%"))


def _words(key: str, value: str) -> list[str]:
    if key in ("After", "Before"):  # in a unit's name, a backslash is not a shell escape
        return value.split()
    try:
        return shlex.split(value)
    except ValueError:  # free text, such as a description with an apostrophe
        return value.split()
