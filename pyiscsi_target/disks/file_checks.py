"""Checks that the file of a disk is the right one, before the disk is served.

`pyiscsi-target check` uses the same checks as the server.

The content of a file never decides its format, because initiators write the content. It is read
only once, for a new disk, to refuse an image that would be served as a raw disk. After that the
format is stored with the identity of the disk. So a disk that was served before is also known: only
the file of a new disk is created.
"""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from ..config.messages import Message
from ..config.model import Config, DiskConfig
from ..storage.base import StorageError, StorageFault
from ..storage.block_sizes import partitioned_block_size
from ..storage.create import ImageFormat, format_of
from ..storage.devices.device import device_at
from ..storage.devices.identity import device_with, lasting_link
from ..storage.file.faults import open_error
from ..storage.file.locks import Locks, open_locked
from ..storage.probe import require_format
from ..storage.schemes import image_path
from ..util.similar_names import SimilarNames
from .images import Image
from .records import DiskRecord


class SimilarFile(StorageError):
    """The file of a disk is missing, but `found` has nearly its name, and nobody uses it."""

    def __init__(self, message: str, found: Path) -> None:
        super().__init__(StorageFault.MISSING, message)
        self.found = found


def require_right_file(
    image: Path,
    disk: DiskConfig,
    served: DiskRecord | None,
    names: SimilarNames | None = None,
    locks: Locks | None = None,
) -> None:
    """Raise StorageError if `image` is missing or has another format than the disk should have.

    `served`: how the disk was served last, None for a new disk. `names`: may know its folder.
    `locks`: of images that the caller keeps locked. Blocking.
    """
    wanted = disk.image_format
    if not disk.format and served is not None and served.image_format is not wanted:
        was, named = served.image_format.name.lower(), wanted.name.lower()
        message = (
            f"{image}: was served as {was}, but now its name says {named}; set format ="
            f' "{named}" in the config if it was converted, otherwise format = "{was}"'
        )
        raise StorageError(StorageFault.INVALID, message)
    if not _exists(image):
        if _is_device(image):
            raise StorageError(StorageFault.MISSING, f"{image}: no such device")
        similar = next(
            (one for one in (names or SimilarNames()).of(image) if not _is_in_use(one, locks)), None
        )
        if similar is not None:
            message = (
                f"{str(image)!r}: no such file, but there is {str(similar)!r}; correct the path"
                f" or the name of the file; for a new, empty disk run:"
                f" {_create_command(image, disk, served)}"
            )
            raise SimilarFile(message, similar)
        if served is not None:
            message = (
                f"{image}: no such file; this disk was served before, so it is not created again:"
                " mount its file system or restore the file; for a new, empty disk run:"
                f" {_create_command(image, disk, served)}"
            )
            raise StorageError(StorageFault.MISSING, message)
        if disk.size_bytes is None and disk.differencing_of is None:
            message = f"{image}: no such file; to create it, add the size of the disk to the config"
            raise StorageError(StorageFault.MISSING, message)
    elif served is None:
        if not disk.format:
            require_format(image, wanted, 'format = "{}"')
        if wanted is ImageFormat.RAW:
            _require_block_size(image, disk.block_size)


def _require_block_size(image: Path, configured: int) -> None:
    """Raise StorageError if hosts would not find the partitions of a new disk."""
    try:
        found = partitioned_block_size(image)
    except OSError as error:
        raise open_error(error, str(image)) from error
    if found not in (None, configured):
        message = (
            f"{image}: was partitioned with blocks of {found} bytes, so with {configured} hosts"
            f" would take it for an empty disk; set block_size = {found} in the config"
        )
        raise StorageError(StorageFault.INVALID, message)


def require_same_device(name: str, path: Path, served: Image, now: Image) -> None:
    """Raise StorageError if another device has got the name of the one that was `served` last.

    `now`: the entry for what is at the path. Another path in the config is the operator's choice.
    """
    own = served["device"]
    if own is None or own == now.get("device") or served.get("path") != now.get("path"):
        return
    new = now.get("device") or "one without a serial number"
    message = f"{path}: is another device than before: {new} instead of {own}"
    if found := device_with(own):
        message += f'; to serve {own} again, set path = "{lasting_link(found) or found.node}"'
    command = shlex.join(["pyiscsi-target", "disk", "accept-device", name])
    message += f"; if the device was replaced on purpose, run: {command} --config CONFIG"
    raise StorageError(StorageFault.INVALID, message)


def names_that_change(config: Config, base_dir: Path) -> Iterator[Message]:
    """The devices with names that may belong to others after a restart of the host. Blocking."""
    for name, disk in config.disks.items():
        path = image_path(disk.path, base_dir)
        device = None if path is None else device_at(path)
        if path is None or device is None or path != device.node or path.is_symlink():
            continue
        if link := lasting_link(device):
            message = f"may be another device after a restart of this machine; use {str(link)!r}"
            yield ("disks", name, "path"), message


def require_whole(
    name: str, disk: DiskConfig, size_bytes: int, served: DiskRecord | None, accepted: int | None
) -> None:
    """Raise StorageError if the file of a raw disk has become shorter since it was `served` last.

    `size_bytes`: its size now. `accepted`: a size that the operator has confirmed.
    """
    if served is None or served.size_bytes is None or disk.image_format is not ImageFormat.RAW:
        return
    if size_bytes < served.size_bytes and size_bytes != accepted:
        command = shlex.join(["pyiscsi-target", "disk", "resize", name, str(size_bytes)])
        message = (
            f"{disk.path}: has {size_bytes} bytes, but had {served.size_bytes} when it was served"
            " last: it was cut short; restore the whole file, or if the disk should be smaller run:"
            f" {command} --config CONFIG"
        )
        raise StorageError(StorageFault.INVALID, message)


def require_configured_size(name: str, disk: DiskConfig, size_bytes: int) -> None:
    """Raise StorageError if the disk is larger than the config says. A smaller one grows."""
    if disk.size_bytes is not None and size_bytes > disk.size_bytes:
        command = shlex.join(["pyiscsi-target", "disk", "resize", name, str(disk.size_bytes)])
        message = (
            f"{disk.path}: has {size_bytes} bytes, but the configured size is {disk.size_bytes}"
            f" bytes; correct the size, or to make the disk smaller run: {command} --config CONFIG"
        )
        raise StorageError(StorageFault.INVALID, message)


def file_for_snapshots(image: Path, disk: DiskConfig) -> Path | None:
    """The file that gets the snapshots of the disk. None: it has no file of its own. Blocking.

    Raises StorageError (INVALID) if its name does not tell its format.
    """
    if image.is_block_device() or disk.discard_on_exit:
        return None
    file = image.resolve()
    if format_of(file) is not disk.image_format:
        wanted = disk.image_format.name.lower()
        message = f"{image}: snapshots need a file name that says {wanted}; rename the file"
        raise StorageError(StorageFault.INVALID, message)
    return file


def has_no_images(config: Config, base_dir: Path) -> bool:
    """Whether no file or device of any disk exists yet."""
    images = (image_path(disk.path, base_dir) for disk in config.disks.values())
    return not any(image is not None and os.path.lexists(image) for image in images)


def _exists(image: Path) -> bool:
    """Whether the file exists. Raises StorageError if nobody can tell, as without permission."""
    try:
        image.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError as error:
        raise open_error(error, str(image)) from error
    return True


def _is_in_use(image: Path, locks: Locks | None) -> bool:
    """Whether another disk has the file open. If that one opens later, this disk tries again."""
    try:
        os.close(open_locked(image, os.O_RDWR, shared=False, locks=locks))
    except (StorageError, OSError) as error:
        return isinstance(error, StorageError) and error.fault is StorageFault.BUSY
    return False


def _is_device(image: Path) -> bool:
    """Whether the path is for a device. A file there would be lost when the host restarts."""
    return image.is_relative_to("/dev") and not image.is_relative_to("/dev/shm")


def _create_command(image: Path, disk: DiskConfig, served: DiskRecord | None) -> str:
    words = ["pyiscsi-target", "disk", "create", str(image)]
    if disk.differencing_of is not None:
        words += ["--parent", str(disk.differencing_of)]
    else:
        words += ["--size", str(disk.size_bytes or (served and served.size_bytes) or "SIZE")]
    if disk.kind == "fixed":
        words += ["--kind", "fixed"]
    if disk.image_format is not format_of(image):
        words += ["--format", disk.image_format.name.lower()]
    if disk.image_format is ImageFormat.VHDX and disk.block_size != 512:
        words += ["--sector-size", str(disk.block_size)]
    return shlex.join(words)
