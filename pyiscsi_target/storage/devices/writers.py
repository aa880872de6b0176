"""Local writers of an image that do not lock it.

Loop devices, created by `mount -o loop` or `losetup`, write to a file or device without taking a
lock, and two writers corrupt the data. Active swap files cannot be written at all.
"""

import os
import shlex
from contextlib import suppress
from dataclasses import replace
from math import inf
from pathlib import Path
from time import monotonic

from ...linux.mount_table import mount_table
from ...util.files import is_same_file
from .device import ROOT, Device
from .uses import Use, swap_spaces, together, uses_of

_RECENT_S = 1.0

_Writer = tuple[str, Device | None]  # the backing file, and the loop device or None for swap

_last_scan: tuple[float, list[_Writer]] = -inf, []


def local_writers(image: Path) -> Use | None:
    """Return the local use that can write to a file or device, if any. Blocking."""
    return _uses_of(image, _scan())


def recent_writers(image: Path) -> Use | None:
    """Like `local_writers`, but cheap to call for many images: the result may be a second old."""
    global _last_scan
    if monotonic() - _last_scan[0] > _RECENT_S:
        _last_scan = monotonic(), _scan()
    return _uses_of(image, _last_scan[1])


def forget_recent_writers() -> None:
    """Make the next call of `recent_writers` return a current result."""
    global _last_scan
    _last_scan = -inf, []


def _scan() -> list[_Writer]:
    """Return all writable loop devices and swap files."""
    blocks = ROOT / "sys/block"
    names = os.listdir(blocks) if blocks.is_dir() else []
    # Only attached loop devices have a `loop` directory. Skip other devices cheaply, because a
    # snapshot runs this scan several times for each disk.
    attached = [name for name in sorted(names) if os.access(f"{blocks}/{name}/loop", os.F_OK)]
    loops = [Device(blocks / name) for name in attached]
    written = [(loop.read("loop/backing_file"), loop) for loop in loops if loop.read("ro") == "0"]
    return [*written, *((str(file), None) for file in swap_spaces())]


def _uses_of(image: Path, writers: list[_Writer]) -> Use | None:
    name = image.resolve().name if writers else ""
    # Compare names first, because the file systems of unrelated files may hang.
    found = [
        writer for writer in writers if Path(writer[0]).name == name and _is_same(writer[0], image)
    ]
    return together(_use(*writer) for writer in found) if found else None


def _is_same(path: str, image: Path) -> bool:
    """Return whether a path that the kernel reports refers to the image.

    In a container, the same file may be mounted at another path.
    """
    candidates = [path]
    if not os.path.lexists(path):
        candidates += [
            f"{mount.point}/{path.partition(f'{mount.root}/')[2]}"
            for mount in mount_table(ROOT)
            if mount.root != "/" and f"{mount.root}/" in path
        ]
    for candidate in candidates:
        with suppress(OSError, ValueError):  # deleted, or not visible in this mount namespace
            if is_same_file(image, candidate):
                return True
    return False


def _use(file: str, loop: Device | None) -> Use:
    if loop is None:
        return Use("it is swap space", shlex.join(["swapoff", file]))
    uses = together(uses_of(loop))
    text = f"{loop.node} can write to it{uses.text and ': '}{uses.text}"
    if loop.read("loop/autoclear") != "1":  # it is not detached automatically
        uses = together([uses, Use("", shlex.join(["losetup", "--detach", str(loop.node)]))])
    return replace(uses, text=text)
