"""Writes a backup: a folder with the config, the state and the disks of one instant."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from socket import gethostname

from ..config.load import load_config
from ..config.model import Config
from ..disks.images import DOCUMENT
from ..log import iso_time
from ..state.state_file import Document, encode
from ..state.store import StateError, StateReader
from ..storage.base import StorageError, StorageFault
from ..version import find_version
from .folder import CONTENTS, backups_in, contents_of, new_backup
from .images import Progress, digest_of, private, unreliable, write_image
from .point_in_time import PointInTime
from .portable import CONFIG, DISKS, SECRETS, STATE, image_of, portable_config, portable_state


@dataclass(frozen=True, slots=True)
class NewBackup:
    """`last`: the one before it. `shares`: whether it has all but `written_bytes` from that."""

    path: Path
    last: Path | None
    written_bytes: int
    shares: bool


def write_backup(
    folder: Path,
    path: Path,
    config: Config,
    instant: PointInTime,
    tell: Callable[[int, int], None],
) -> NewBackup:
    """Write a backup of the server with the config at `path`, and compare it with its disks.

    `tell` gets the bytes that are done, and all. Only within `one_at_a_time`. Raises ExpectedError
    and OSError; then there is no new backup.
    """
    earlier = backups_in(folder)
    last = earlier[0] if earlier else None
    about: Document = {"host": gethostname(), "config": str(path.absolute())}
    if last is not None:
        _require_same_server(last, about, instant)
    with new_backup(folder, instant.time_s) as (new, backup):
        _write_config(new, path, config, instant)
        progress = Progress(2 * sum(disk.size_bytes for disk in instant.disks), tell)
        images = {}
        for disk, pieces in instant.read():
            name = image_of(disk.name)
            images_before = (one / name for one in earlier if (one / name).is_file())
            before = next(images_before, None)
            images[name] = write_image(new / name, disk.size_bytes, pieces, before, progress)
            progress.next(disk.size_bytes)
        files = {}
        for file in filter(Path.is_file, sorted(new.rglob("*"))):
            name = file.relative_to(new).as_posix()
            files[name] = digest_of(file, progress)
            if name in images:
                progress.next(file.stat().st_size)
                if files[name] != images[name].digest:
                    raise unreliable(folder)
        disks = {
            disk.name: {
                "image": image_of(disk.name),
                "size_bytes": disk.size_bytes,
                "was": config.disks[disk.name].path,
            }
            for disk in instant.disks
        }
        about |= {"time": iso_time(instant.time_s), "version": find_version(), "disks": disks}
        about |= {"missing": dict(instant.not_ready), "files": files}
        _write(new / CONTENTS, encode(1, about))
    written_bytes = sum(image.written_bytes for image in images.values())
    shares = any(image.shares for image in images.values())
    return NewBackup(backup, last, written_bytes, shares)


def _write_config(new: Path, path: Path, config: Config, instant: PointInTime) -> None:
    """Write all but the images, and make sure that a server could use it."""
    for part in (DISKS, SECRETS, STATE):
        (new / part).mkdir(mode=0o700)
    text, files = portable_config(path, config, instant.disks)
    files[CONFIG] = text.encode()
    for name, document in portable_state(instant.state, instant.disks).items():
        files[f"{STATE}/{name}.json"] = encode(1, document)  # a server makes the second file
    for name, content in files.items():
        _write(new / name, content)
    load_config(new / CONFIG)


def _write(path: Path, content: bytes) -> None:
    with open(path, "xb", opener=private) as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def _require_same_server(last: Path, about: Document, instant: PointInTime) -> None:
    """Or `--keep` and `restore` would take the backups of two servers for those of one."""
    with suppress(StateError):  # a damaged one tells nothing
        then = contents_of(last)
        same_place = about.items() <= then.items()
        if not same_place and not _seeds(instant.state.get(DOCUMENT)) & _seeds(
            StateReader(last / STATE).load(DOCUMENT)
        ):
            message = (
                f"{last.parent}: has backups of another server, with the config {then['config']} on"
                f" {then['host']}; use another folder"
            )
            raise StorageError(StorageFault.INVALID, message)


def _seeds(identities: Document | None) -> set[str]:
    return {one["seed"] for one in (identities or {}).get("disks", {}).values() if "seed" in one}
