"""Records which image each disk was last served from.

Identities and reservations are stored under the disk's name. A new disk must therefore not get the
name of a former one by accident, or initiators would mistake it for that disk. Commands that choose
a name consult `KnownDisks`.

An image's path is stored both absolute and relative to the state directory, because users move
images as well as whole directories together with their state. File marks (`storage.file.file_mark`)
distinguish a new image from the old one at the same path. If the state directory itself was copied,
restored or moved to another file system, all marks have changed, so only the path is compared.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..config.edit import disk_name
from ..state.store import StateReader
from ..storage.devices.device import device_at
from ..storage.devices.identity import DeviceIdentity, identity_of
from ..storage.file.file_mark import file_mark
from ..storage.formats import format_of
from ..storage.schemes import image_path, resolve_path
from ..util.files import open_file

DOCUMENT = "identities"

Image = Mapping[str, Any]
"""The stored description of an image.

- `path`, `relative`: its absolute path, and its path relative to the state directory
- `file`, `state`: the file marks of the image and of the state directory
- `device`, `device_serials`: the identity of a block device
- `now`: the disk that has since taken over the image
"""


def device_of(image: Image) -> DeviceIdentity:
    """Return the device identity in an image description."""
    return DeviceIdentity(image.get("device"), tuple(image.get("device_serials", ())))


def describe_image(path: str, state_dir: Path) -> Image:
    """Describe the image at an absolute configured `path`, without accessing it."""
    image = image_path(path, Path())
    if image is None:
        return {"path": path}
    return {"path": str(image), "relative": _relative(image, state_dir)}


def mark_image(path: str, state_dir: Path) -> Image:
    """Describe an existing image, including its file marks or device identity. Blocking."""
    image = image_path(path, Path())
    marks: dict[str, Any] = {}
    if image is not None:
        marks = {"file": file_mark(image), "state": file_mark(state_dir)}
        if (device := device_at(image)) is not None:
            identity = identity_of(device)
            marks["device"] = identity.primary
            if identity.serials:
                marks["device_serials"] = list(identity.serials)
    return {**describe_image(path, state_dir), **marks}


def assign_images(disks: dict[str, dict[str, Any]], images: Mapping[str, Image]) -> None:
    """Assign images to disks, taking each away from any disk that had it before."""
    owners = {image["file"]: name for name, image in images.items() if image.get("file")}
    for other, entry in disks.items():
        its = entry.get("image") or {}
        if owners.get(its.get("file"), other) != other:
            owner = owners[its["file"]]
            entry["image"] = {"path": its.get("path"), "now": owner}
            if entry.get("created") and has_same_path(its, images[owner]):  # see `detached`
                disks[owner]["created"] = True
    for name, image in images.items():
        disks[name]["image"] = image


class KnownDisks:
    """The disks recorded in a state directory, including those no longer in the config."""

    def __init__(self, state_dir: Path) -> None:
        """Blocking. Raises StateError."""
        self._state_dir = state_dir
        document = StateReader(state_dir).load(DOCUMENT) or {}
        self._disks: Mapping[str, Mapping[str, Any]] = document.get("disks", {})

    def __contains__(self, name: object) -> bool:
        return name in self._disks

    def image_of(self, name: str) -> str | None:
        """Return the path of a disk's last image, or None if an older version did not record it."""
        return (self._disks[name].get("image") or {}).get("path")

    def names_of(self, image: Path) -> list[str]:
        """Return the names of the disks that were served from this image. Blocking."""
        now = mark_image(resolve_path(str(image), Path.cwd()), self._state_dir)
        names = [
            name for name, entry in self._disks.items() if _is_same(entry.get("image") or {}, now)
        ]
        return names or self._name_without_image(image)

    def _name_without_image(self, image: Path) -> list[str]:
        """Guess which disk used this image under an older version, if there is only one candidate.

        That version named disks after their files, appending a number if the name was taken, and
        recorded the size of raw disks. A kernel device name such as `sdb` proves nothing.
        """
        if image.is_block_device() and not image.is_symlink():
            return []
        name = re.compile(re.escape(disk_name(image)) + r"(-\d+)?")
        known = {
            other: entry.get("size_bytes")
            for other, entry in self._disks.items()
            if "image" not in entry
            and entry.get("format") == format_of(image).name.lower()
            and name.fullmatch(other)
        }
        found = [other for other, size in known.items() if size in (None, _size_of(image))]
        return found if len(found) == 1 else []


def has_same_path(stored: Image, now: Image) -> bool:
    """Return whether two descriptions have the same absolute or relative path."""
    return any(
        stored.get(key) and os.path.normcase(stored[key]) == os.path.normcase(now.get(key) or "")
        for key in ("relative", "path")
    )


def _is_same(stored: Image, now: Image) -> bool:
    if "now" in stored:
        return False
    if not has_same_path(stored, now):
        return False
    if stored.get("device") and not device_of(stored).matches(device_of(now)):
        return False
    if not stored.get("file") or stored.get("state") != now.get("state"):
        return True
    return bool(stored["file"] == now["file"])


def _size_of(image: Path) -> int | None:
    """Return the size of the file or device, or None if it cannot be read."""
    try:
        with open(image, "rb", opener=open_file) as file:
            return file.seek(0, os.SEEK_END)
    except OSError:
        return None


def _relative(image: Path, state_dir: Path) -> str | None:
    try:
        return Path(os.path.relpath(image, state_dir)).as_posix()
    except ValueError:  # on another drive
        return None
