"""Root's marker files, and the ways in which a service can point a root command at them.

Each marker is a copy of the entry that it replaces, so that a command would accept it.
"""

import ctypes
import os
import stat
import struct
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

from pyiscsi_target.linux.debian_service import CONFIG
from scripts.deletion import delete_tree
from tests.privileges.commands import BACKUPS, DISKS
from tests.privileges.sandbox import HOME

MARKERS = Path("/mnt/markers")
_IN_ACCESS, _IN_MODIFY = 1, 2  # inotify(7)
_EVENT = struct.Struct("iIII")


def _files(*directories):
    return [path for one in directories for path in one.rglob("*") if _has_type(path, stat.S_IFREG)]


def _has_type(path, kind):
    return stat.S_IFMT(path.lstat().st_mode) == kind


def _locks():
    return [path for path in _files(HOME, BACKUPS) if "lock" in path.name or "verif" in path.name]


_ENTRIES = {
    "the config": lambda: [CONFIG],
    "all other files": lambda: [path for path in _files(HOME, DISKS, BACKUPS) if path != CONFIG],
    "directories": lambda: [
        path for one in (HOME, BACKUPS) for path in one.iterdir() if _has_type(path, stat.S_IFDIR)
    ],
    "locks": _locks,
    "images": lambda: _files(DISKS),
    "parents": lambda: [*DISKS.glob("*@*"), DISKS / "base.vhdx"],
    "manifests": lambda: [path for path in _files(BACKUPS) if path.suffix != ".vhdx"],
    "backup images": lambda: [path for path in _files(BACKUPS) if ".vhdx" in path.name],
    "backups": lambda: [*BACKUPS.glob("2*")],
    "parts of backups": lambda: [path for path in BACKUPS.glob("2*/*") if path.is_dir()],
}
ATTACKS = [
    "symbolic links as the config",
    "symbolic links as all other files",
    "hard links as all other files",
    "symbolic links as directories",
    "paths in the config",
]
# A command stops at the first link, but root may act on every file below a path in its arguments.
ATTACKS_ON_ARGUMENTS = [
    *(
        f"{kind} links as {name}"
        for name in ("locks", "images", "parents", "manifests", "backup images")
        for kind in ("symbolic", "hard")
    ),
    "dangling links as locks",
    "symbolic links as backups",
    "symbolic links as parts of backups",
]


def _make_marker(path, number):
    """Replace an entry with a copy that is private to root. The server may have it open."""
    marker = MARKERS / str(number) / path.name
    marker.parent.mkdir()
    subprocess.run(["cp", "-a", path, marker], check=True)
    delete_tree(path)
    for one in (marker, *(marker.rglob("*") if marker.is_dir() else ())):
        os.lchown(one, 0, 0)
        if not one.is_symlink():
            one.chmod(0o700 if one.is_dir() else 0o600)
    return marker


def _plant(sandbox, attack):
    if attack == "paths in the config":
        images = _make_marker(DISKS, 0)
        backups = _make_marker(BACKUPS, 1)
        text = CONFIG.read_text().replace(str(DISKS), str(images))
        CONFIG.write_text(text.replace(str(BACKUPS), str(backups)))
        return
    kind, name = attack.split(" links as ")
    paths = _ENTRIES[name]()
    assert paths, attack
    for number, path in enumerate(paths):
        owner = path.parent.stat()
        marker = _make_marker(path, number)
        if kind == "hard":
            os.link(sandbox.drives.stored(marker), sandbox.drives.stored(path))
        else:
            path.symlink_to(marker if kind == "symbolic" else marker.with_name("missing"))
            os.lchown(path, owner.st_uid, owner.st_gid)


def _describe(path):
    """Return a marker's metadata. A new entry in a directory changes its modification time."""
    status = path.lstat()
    attributes = os.listxattr(path, follow_symlinks=False)
    return status.st_uid, status.st_gid, status.st_mode, status.st_mtime_ns, attributes


def _states():
    return {path: _describe(path) for path in MARKERS.rglob("*")}


@contextmanager
def attacked(sandbox, attack):
    """Plant the links. Yields a function that returns the markers that were read or changed."""
    MARKERS.mkdir()
    _plant(sandbox, attack)
    before = _states()
    libc = ctypes.CDLL(None)
    events = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    assert events >= 0
    watches = {
        libc.inotify_add_watch(events, bytes(path), _IN_ACCESS | _IN_MODIFY): path
        for path in before
        if path.parent != MARKERS and not path.is_symlink()
    }

    def touched():
        found = {f"accessed {watches[watch]}" for watch in _read_events(events)}
        for path, state in before.items():
            if not os.path.lexists(path) or _describe(path) != state:
                found.add(f"changed {path}")
        return sorted(found)

    try:
        yield touched
    finally:
        os.close(events)


def _read_events(events):
    with suppress(BlockingIOError):
        data = os.read(events, 1 << 20)
        while data:
            watch, _, _, name_bytes = _EVENT.unpack_from(data)
            yield watch
            data = data[_EVENT.size + name_bytes :]
