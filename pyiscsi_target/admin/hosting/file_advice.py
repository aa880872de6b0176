"""Warnings about valid settings that do not suit the files and directories on this machine."""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from ...config.messages import Message
from ...config.model import Config
from ...config.values import format_size
from ...storage.base import StorageError
from ...storage.directories import may_create
from ...storage.formats import ImageFormat
from ...storage.images.orphans import unlocked
from ...storage.schemes import image_path
from ...storage.vhd.format import DEFAULT_BLOCK_BYTES, DiskType
from ...storage.vhd.layout import read_origin
from ...storage.vhdx.metadata import read_header_and_metadata
from ...util.os_errors import reason

Folder = tuple[str, Path]  # a key in [server], and a directory that it lists

_LIST_SYNTAX = frozenset(",;[")
# The minimum size of a VHDX's headers, log, metadata and block table.
_VHDX_OVERHEAD_BYTES = 4 << 20


def host_warnings(config: Config, base_dir: Path) -> Iterator[Message]:
    """Yield the warnings about the config's directories and space limits. Blocking."""
    yield from folder_warnings(server_folders(config), base_dir)
    yield from space_limit_warnings(config, base_dir)


def server_folders(config: Config) -> list[Folder]:
    """Return the directories for images and backups in [server]."""
    server = config.server
    folders = [("disk_folders", folder) for folder in server.disk_folders]
    folders += [("parent_folders", folder) for folder in server.parent_folders]
    if server.backup_folder is not None:
        folders.append(("backup_folder", server.backup_folder))
    return folders


def folder_warnings(folders: Iterable[Folder], base_dir: Path) -> Iterator[Message]:
    """Warn of configured directories that do not exist and are probably a mistake."""
    for key, folder in folders:
        try:
            if stat.S_ISDIR(folder.stat().st_mode):
                continue
        except FileNotFoundError, NotADirectoryError:
            pass
        except OSError as error:
            yield ("server", key), f"{folder}: {reason(error)}"
            continue
        is_inside = folder.is_relative_to(base_dir)
        written = str(folder.relative_to(base_dir) if is_inside else folder)
        if os.path.lexists(folder):
            yield ("server", key), f"{folder} is not a directory"
        elif key != "backup_folder" and not _LIST_SYNTAX.isdisjoint(written):
            advice = """for several directories, write a list such as ['/a', '/b']"""
            yield (
                ("server", key),
                f'"{written}" is a single directory that does not exist; {advice}',
            )
        elif not may_create(folder, base_dir):
            yield ("server", key), f"{folder} does not exist; mount or create it"


def space_limit_warnings(config: Config, base_dir: Path) -> Iterator[Message]:
    """Warn of images that cannot store another block under their `space_limit`."""
    for name, disk in config.disks.items():
        image = image_path(disk.path, base_dir)
        if image is None or disk.space_limit is None:
            continue
        # A new image does not exist yet, and an unreadable one is reported elsewhere.
        with suppress(OSError, StorageError):
            if _length_after_growing(image, disk.image_format) > disk.space_limit:
                yield (
                    ("disks", name, "space_limit"),
                    f"{format_size(disk.space_limit)} leaves the image no room to grow, so writes"
                    " that need new space will fail; raise the limit",
                )


def _length_after_growing(image: Path, image_format: ImageFormat) -> int:
    """Return an image's length with one more block, or 0 if it holds the whole disk already."""
    with unlocked(image) as file:
        length_bytes = file.size_bytes
        if image_format is ImageFormat.VHDX:
            _, metadata = read_header_and_metadata(file)
            is_complete = length_bytes >= metadata.disk_bytes + _VHDX_OVERHEAD_BYTES
            if metadata.has_parent:  # its sector bitmaps take space too
                is_complete = False
            block_bytes = metadata.block_bytes
        else:
            footer = read_origin(file.read_blocking, length_bytes, file.name).footer
            is_complete = footer.disk_type == DiskType.FIXED
            block_bytes = DEFAULT_BLOCK_BYTES
    return 0 if is_complete else length_bytes + block_bytes
