"""The entries of new disks in a config."""

import logging
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

from ...config.create import NewDisk
from ...config.edit import disk_name
from ...config.values import format_size
from ...disks.images import KnownDisks
from ...storage.block_sizes import partitioned_block_size
from ...storage.ceph.image import Login, NoImage
from ...storage.create import ImageFormat, format_of
from ...storage.images.in_ceph import name_in_ceph, open_in_ceph
from ...storage.images.snapshots import list_snapshots
from ...storage.images.source import FORMATS, open_source
from ...storage.schemes import check_scheme, image_path, without_filters
from ...storage.truncation import why_incomplete
from ...util.errors import UsageError
from ...util.similar_names import SimilarNames
from ..config_detection import configs_with
from .configs import relative_path
from .context import Tell

_BLOCK_BYTES = 512


def new_disk(
    image: Path,
    size_bytes: int | None,
    config: Path,
    size_option: str,
    tell: Tell,
    *,
    format_name: str | None = None,
    parent_folders: Sequence[Path] = (),
    login: Login = Login(),  # noqa: B008
) -> NewDisk:
    """The entry for an image in `config`. `size_bytes` is for a missing one.

    `image`: a file, or what else the `path` of a disk can be. `login`: for images in Ceph.

    Raises StorageError if the image cannot be used, or is in use.
    """
    text = str(image)
    check_scheme(text)
    file = image_path(text, Path())
    if file is None:
        return _without_file(image, size_bytes, size_option, login, tell)
    image, filters = file, text.removesuffix(without_filters(text))
    path = filters + relative_path(image, config)
    if not image.exists():
        if size_bytes is None:
            raise UsageError(f"{image}: no such file; to create it, use {size_option}")
        _require_other_name(image)
        return NewDisk(path, size_bytes)
    _refuse_snapshot(image, config)
    store = open_source(image, format_name, "disk attach --format", parent_folders)
    store.close_blocking()
    if not store.size_bytes or store.size_bytes % _BLOCK_BYTES:
        raise UsageError(
            f"{image}: is not a disk image: its {store.size_bytes} bytes are no multiple of"
            f" {_BLOCK_BYTES}"
        )
    _warn_of_size(image, store.size_bytes, size_bytes, tell)
    block_size = store.capabilities.logical_block_bytes
    if (FORMATS[format_name] if format_name else format_of(image)) is ImageFormat.RAW:
        found = partitioned_block_size(image)
        if found is not None and found > block_size:
            text = f"{image}: was partitioned with blocks of {found} bytes, and gets such blocks"
            tell(logging.INFO, text)
            block_size = found
        if (why := why_incomplete(image, block_size)) is not None:
            tell(logging.WARNING, f"{image}: {why}")
    return NewDisk(path, block_size=block_size)


def _warn_of_size(image: Path, size_bytes: int, wanted_bytes: int | None, tell: Tell) -> None:
    if wanted_bytes not in (None, size_bytes):
        size = format_size(size_bytes)
        tell(logging.WARNING, f"{image}: exists and keeps its size of {size}")


def _without_file(
    image: Path, size_bytes: int | None, size_option: str, login: Login, tell: Tell
) -> NewDisk:
    """The entry for an image in Ceph, or for a disk in memory."""
    name = name_in_ceph(Path(without_filters(str(image))))
    if name is not None:
        try:
            store = open_in_ceph(name, login)
        except NoImage as error:
            if size_bytes is None:
                raise UsageError(f"{error}; to create it, use {size_option}") from error
            return NewDisk(str(image), size_bytes)
        store.close_blocking()
        _warn_of_size(image, store.size_bytes, size_bytes, tell)
        return NewDisk(str(image))
    if size_bytes is None:
        raise UsageError(f"{image}: has no size; use {size_option}")
    return NewDisk(str(image), size_bytes)


def _refuse_snapshot(image: Path, config: Path) -> None:
    """Raise Mistake if `image` is a snapshot, which must not change, and say how to read it."""
    stem, _, name = image.stem.rpartition("@")
    if not stem:
        return
    disk = image.with_name(f"{stem}{image.suffix}")
    if not any(one.name == name for one in list_snapshots(disk)):
        return
    look = image.with_name(f"{stem}-{name}{image.suffix}")
    how = ["create", str(look), "--parent", str(image)]
    if format_of(image) is ImageFormat.RAW:
        how = ["convert", str(image), str(look)]
    commands = (how, ["attach", str(look), "--config", str(config)])
    lines = "; ".join(shlex.join(["pyiscsi-target", "disk", *words]) for words in commands)
    raise UsageError(
        f"{image}: is the snapshot {name} of {disk}, which must not change; to look into it, attach"
        f" a copy: {lines}"
    )


def _require_other_name(image: Path) -> None:
    """Raise Mistake if `image`, which is missing, most likely means an existing file."""
    for similar in SimilarNames().of(image):
        if not any(configs_with([similar])):
            raise UsageError(
                f"{str(image)!r}: no such file, but there is {str(similar)!r}; correct the name"
            )


def unused_name(
    image: Path, taken: Collection[str], known: KnownDisks, rename: str, tell: Tell
) -> str:
    """A name for the disk that neither the config has, nor another disk had before.

    If this image was a disk before, it is that one again. `rename`: how the user chooses a name.
    """
    for name in known.names_of(image):
        if name not in taken:
            if known.image_of(name) is None:
                other = rename.format("NEW")
                text = f"{image}: is disk {name} again, which an older version served; if it is"
                tell(logging.INFO, f"{text} another disk, {other}")
            return name
    name, number = disk_name(image), 2
    old = None
    while name in taken or name in known:
        old = old or (name if name not in taken else None)
        name, number = f"{disk_name(image)}-{number}", number + 1
    if old is not None:
        tell(
            logging.WARNING,
            f"{image}: is the new disk {name}, because {old} was {_had(old, known)}; if it is that"
            f" disk, moved, converted or restored, {rename.format(old)}",
        )
    return name


def warn_of_known_name(name: str, image: Path, known: KnownDisks, tell: Tell) -> None:
    """Warn if hosts would take the image for a disk that had another one."""
    if name in known and name not in known.names_of(image):
        tell(
            logging.WARNING,
            f"{image}: gets the identity and the reservations of disk {name}, which was"
            f" {_had(name, known)}; if it is another disk, detach it and use another --name",
        )


def _had(name: str, known: KnownDisks) -> str:
    return known.image_of(name) or "served by an older version, which did not store its image"
