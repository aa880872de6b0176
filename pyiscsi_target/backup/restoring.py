"""Restores a server from a backup, in another directory and perhaps on another machine."""

import asyncio
import logging
import os
import re
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import tomlkit
from crc32c import crc32c

from ..config.create import numbers
from ..config.edit import set_portals, set_web
from ..config.load import load_config
from ..config.model import Config
from ..config.own_addresses import has_address
from ..config.values import Endpoint
from ..disks.images import DOCUMENT
from ..disks.records import DiskRecord
from ..state.state_file import decode, encode
from ..state.store import StateError, is_in_use
from ..storage.base import ImageKind, StorageError, StorageFault
from ..storage.blocks.buffers import all_zero
from ..storage.blocks.content import read_into
from ..storage.create import ImageFormat, NewImage, create_image
from ..storage.dirty_bitmap import BLOCK_BYTES, CHUNK_BYTES, DirtyBitmap, runs
from ..storage.file.durability import sync_directory
from ..storage.open import open_image
from ..util.errors import ExpectedError, UsageError
from ..util.user_text import read_text
from .destination import (
    UNFINISHED,
    Backup,
    Image,
    backups_in,
    hand_over,
    is_backup,
    locked,
    remove_tree,
    require_unused,
)
from .manifest import (
    CONFIG,
    DISKS,
    MAX_MANIFEST_BYTES,
    SECRETS,
    STATE,
    Check,
    read_small,
    write_private,
)
from .output_file import FileSystem, unreliable
from .portable import LOCAL_DOCUMENTS, persistent_disks, remove_keys, set_image, with_new_images
from .pruning import StillNeeded, require_unlocked
from .reading import drop_caches, read_image
from .verification import Inform, Progress, changed_files, problems_of, record, verify_images

_REPLACED = "config.replaced"
_COPY_PORT = 3261
_NAMING_AUTHORITY = "iqn.2026-11.org.pyiscsi-target"
_IDENTITY_KEYS = ("serial", "naa", "eui64", "t10_id")


@dataclass(frozen=True, slots=True)
class RestoreOptions:
    """How to restore a server."""

    into: Path
    as_copy: bool = False  # with new target names and identities, to run next to the old server
    portals: Sequence[str] = ()  # empty: the old ones, if this machine has them
    replaces: bool = False  # an existing config may be moved away, with its state and disks
    disks: Sequence[str] = ()  # empty: all
    original_format: bool = False
    includes_damaged: bool = False
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class Restored:
    """Which backup was restored, and what is missing from the result or damaged in it."""

    backup: Path
    problems: Sequence[str] = ()


def restore(source: Path, options: RestoreOptions, inform: Inform, progress: Progress) -> Restored:
    """Restore the backup `source`, or the newest intact backup in that destination.

    If none is intact, the one with the most intact disks is restored as far as possible. A dry run
    reads the same data, but writes no images. Raises ExpectedError, and then nothing has changed.
    """
    candidates = _candidates(source, options, inform)
    if warning := FileSystem.probe(options.into).secrets_warning:
        inform(logging.WARNING, warning)
    _in_the_way(options, source)
    if options.dry_run:
        require_unused(options.into)
        with TemporaryDirectory(prefix="pyiscsi-target-") as temporary:
            return _restore_best(candidates, Path(temporary) / "new", options, inform, progress)
    with locked(options.into):
        new = options.into / UNFINISHED
        try:
            restored = _restore_best(candidates, new, options, inform, progress)
            _move_into_place(new, _in_the_way(options, source), inform)
        finally:
            remove_tree(new)
    return restored


def _candidates(source: Path, options: RestoreOptions, inform: Inform) -> list[Backup]:
    backups = backups_in(source)
    if not backups:
        raise UsageError(f"{source}: contains no backup")
    readable = [backup for backup in backups if backup.manifest is not None]
    for backup in backups[: backups.index(readable[0])] if readable else backups[:-1]:
        inform(logging.WARNING, str(backup.error))
    if not readable:
        raise ExpectedError(str(backups[-1].error))
    known = {name: None for backup in readable for name in backup.images}
    for name in options.disks:
        if name not in known:
            raise UsageError(f'{source}: contains no disk "{name}", only: {", ".join(known)}')
    return readable


def _selected(backup: Backup, options: RestoreOptions) -> list[Image]:
    return [
        one for name, one in backup.images.items() if name in options.disks or not options.disks
    ]


def _problems(
    backup: Backup, options: RestoreOptions, *, known_damage: bool = True
) -> Iterator[str]:
    """Yield what keeps a backup from being intact."""
    assert backup.manifest is not None
    missing = backup.manifest.missing
    for name in options.disks or missing:
        if name not in backup.manifest.disks:
            yield f'disk "{name}" is missing: {missing.get(name, "it was not backed up")}'
    for image in _selected(backup, options):
        if known_damage or image.entry.unreadable:
            yield from problems_of(image)
    if backup.manifest.file_digests:  # newer manifests contain the originals
        yield from (f"{name} has changed since the backup" for name in changed_files(backup))


def _restore_best(
    candidates: list[Backup], new: Path, options: RestoreOptions, inform: Inform, progress: Progress
) -> Restored:
    best = candidates[0]
    if len(candidates) > 1:
        for backup in candidates:
            problems = [*_problems(backup, options, known_damage=False)]
            if not problems and _restore(backup, new, options, inform, progress, strict=True):
                return Restored(backup.path)
            for problem in problems or _problems(backup, options):
                inform(logging.WARNING, f"{backup.path}: skipped, because {problem}")
        images = {backup: _selected(backup, options) for backup in candidates}
        verify_images((one for some in images.values() for one in some), inform, progress)
        best = max(images, key=lambda one: (sum(i.is_good for i in images[one]), len(images[one])))
    _restore(best, new, options, inform, progress, strict=False)
    problems = [*_problems(best, options)]
    if not options.includes_damaged and not all(one.is_good for one in _selected(best, options)):
        problems.append("damaged and incomplete disks are restored only with --damaged")
        if not any(image.is_good for image in _selected(best, options)):
            raise ExpectedError(f"{best.path}: no disk is intact: {'; '.join(problems)}")
    return Restored(best.path, problems)


def _restore(
    backup: Backup,
    new: Path,
    options: RestoreOptions,
    inform: Inform,
    progress: Progress,
    *,
    strict: bool,
) -> bool:
    """Restore a backup into `new`. With `strict`, returns False at the first damaged disk."""
    remove_tree(new)
    for directory in (new, new / DISKS, new / SECRETS, new / STATE):
        directory.mkdir(mode=0o700)
    messages: list[tuple[int, str]] = []  # they matter only if this backup is the one
    images = _selected(backup, options)
    _write_small_files(backup, new, options, lambda *message: messages.append(message))
    config = load_config(new / CONFIG)
    total_bytes, done_bytes = sum(image.entry.size_bytes for image in images), 0
    for image in images:
        if image.disk not in config.disks:
            raise ExpectedError(f'{backup.path / CONFIG}: has no disk "{image.disk}"')
        image_format, entry = _format_of(image, options), image.entry
        path = new / DISKS / f"{image.disk}{image_format.value}"
        kind = ImageKind.FIXED if entry.fixed else ImageKind.DYNAMIC
        sector_bytes = config.disks[image.disk].block_size
        wanted = NewImage(image_format, kind, entry.size_bytes, sector_bytes=sector_bytes)

        def advance(position: int, size_bytes: int, before: int = done_bytes) -> None:
            progress(before + position, total_bytes)

        if options.dry_run:
            verify_images([image], inform, advance)
        else:
            extract(image, path, wanted, inform, advance)
        done_bytes += entry.size_bytes
        if not image.is_good and strict:
            return False
        if not image.is_good and not options.includes_damaged:
            path.unlink(missing_ok=True)
    for message in messages:
        inform(*message)
    return True


def _format_of(image: Image, options: RestoreOptions) -> ImageFormat:
    return ImageFormat[image.entry.original_format.upper() if options.original_format else "RAW"]


def extract(image: Image, path: Path, wanted: NewImage, inform: Inform, progress: Progress) -> None:
    """Copy an image from a backup to a new file, and record any damage. Raises StorageError."""
    create_image(path, wanted)
    check = Check(time_s=time.time())
    asyncio.run(_copy(image, check, path, wanted.format, progress))
    record(image, check, inform)


async def _copy(
    image: Image, check: Check, path: Path, image_format: ImageFormat, progress: Progress
) -> None:
    """Write the chunks that are not zero, and read them back from the medium."""
    copied, written, found = DirtyBitmap(), 0, 0
    async with (
        open_image(path, read_only=False, image_format=image_format) as target,
        aclosing(read_image(image, check)) as pieces,
    ):
        async for piece in pieces:
            progress(piece.offset_bytes, image.entry.size_bytes)
            for offset, data in _data_runs(piece.offset_bytes, memoryview(piece.data or b"")):
                copied.mark(offset, len(data))
                written = crc32c(data, written)
                if not target.write_now(offset, (data,)):
                    await target.write(offset, (data,))
    async with open_image(path, read_only=True, image_format=image_format) as target:
        drop_caches(target)
        for block in copied.blocks():
            offset = block * BLOCK_BYTES
            for start, end in runs(copied.mask(block), image.entry.size_bytes - offset):
                data = memoryview(bytearray(end - start))
                await read_into(target, offset + start, data)
                found = crc32c(data, found)
    if found != written:
        raise unreliable(path)


def _data_runs(offset_bytes: int, block: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Yield the runs of chunks that are not zero, with their offsets."""
    starts = enumerate(range(0, len(block), CHUNK_BYTES))
    mask = sum(1 << chunk for chunk, at in starts if not all_zero((block[at : at + CHUNK_BYTES],)))
    return ((offset_bytes + start, block[start:end]) for start, end in runs(mask, len(block)))


# The target directory


def _in_the_way(options: RestoreOptions, source: Path) -> list[Path]:
    """Return what has to be moved away. Raises ExpectedError if it must not be."""
    into = options.into
    found = [into / name for name in (CONFIG, STATE, SECRETS, DISKS)]
    found = [path for path in found if os.path.lexists(path)]
    if is_backup(into) or any(source.resolve().is_relative_to(one.resolve()) for one in found):
        raise UsageError(f"{into}: restoring there would change the backup; use another directory")
    if found and not options.replaces:
        message = "already exists; restore into another directory, or use --force to move it away"
        raise StorageError(StorageFault.INVALID, f"{found[0]}: {message}")
    if not found:
        return found
    for state_dir in (into / STATE, *_state_dirs(into)):
        if is_in_use(state_dir):
            raise StateError(
                f"{into}: a server is running with state_dir {state_dir}; stop it first"
            )
    try:
        for directory in filter(Path.is_dir, found):
            require_unlocked(directory.rglob("*"))
    except StillNeeded as error:
        raise StateError(f"{error}; stop the server or program that uses it first") from error
    return found


def _state_dirs(directory: Path) -> Iterator[Path]:
    """Yield the state directories of the configs that may use the files in a directory."""
    for path in directory.glob("*.toml"):
        with suppress(OSError, ValueError, RuntimeError):
            text = read_text(path, MAX_MANIFEST_BYTES)
            if path.name == CONFIG or DISKS in text or SECRETS in text:
                # Line by line, because the rest of the file may have errors.
                for line in re.findall(r"^\s*state_dir\s*=.*", text, re.MULTILINE):
                    yield (
                        directory / Path(str(tomllib.loads(line.strip())["state_dir"])).expanduser()
                    )


def _move_into_place(new: Path, in_the_way: Sequence[Path], inform: Inform) -> None:
    into = new.parent
    hand_over(new, into)
    if in_the_way:
        names = (into / f"{_REPLACED}{number}" for number in numbers())
        old = next(name for name in names if not name.exists())
        old.mkdir(mode=0o700)
        for path in in_the_way:
            path.rename(old / path.name)
        inform(logging.INFO, f"Moved the previous config, state and disks to {old}")
    for name in (DISKS, SECRETS, STATE, CONFIG):  # the config comes last
        if (new / name).exists():
            (new / name).rename(into / name)
    sync_directory(into)


# The config and the state


def _write_small_files(backup: Backup, new: Path, options: RestoreOptions, inform: Inform) -> None:
    manifest = backup.manifest
    assert manifest is not None
    for name in manifest.files:
        write_private(new / name, manifest.content_of(name))
    for name in manifest.file_digests:
        with suppress(FileNotFoundError):  # it is reported as changed
            write_private(new / name, read_small(backup.path / name))
    for name in changed_files(backup) if manifest.files else ():
        inform(logging.WARNING, f"{backup.path / name}: has changed; the original was used instead")
    if manifest.excluded and not options.disks:
        names = ", ".join(f'"{name}"' for name in manifest.excluded)
        inform(logging.WARNING, f"{backup.path}: these disks were not selected for it: {names}")
    for name in LOCAL_DOCUMENTS:
        (new / STATE / f"{name}.json").unlink(missing_ok=True)
    records = _adapt_config(new / CONFIG, backup.images, options, inform)
    identities = new / STATE / f"{DOCUMENT}.json"
    if options.as_copy:
        remove_tree(new / STATE)  # so that the server generates new identities
    elif identities.exists():
        document = decode(
            identities.read_bytes(), str(backup.path / STATE / identities.name)
        ).document
        write_private(identities, encode(1, with_new_images(document, records)))


def _adapt_config(
    file: Path, images: Mapping[str, Image], options: RestoreOptions, inform: Inform
) -> dict[str, DiskRecord]:
    """Adapt the config to this machine and to the options. Returns the new record of each disk."""
    config = load_config(file)
    text = config.source.text
    if options.as_copy:
        for name in config.targets:
            quoted = rf"([\"']){re.escape(name)}\1"
            text = re.sub(quoted, f'"{_name_of_copy(name)}"', text, flags=re.IGNORECASE)
    document = tomlkit.parse(text)
    tables, records = document.get("disks", {}), {}
    for name in persistent_disks(text):
        records[name] = DiskRecord(ImageFormat.RAW)
        if (image := images.get(name)) is not None:
            image_format, entry = _format_of(image, options), image.entry
            set_image(tables[name], name, image_format)
            if image_format is ImageFormat.RAW:
                records[name] = DiskRecord(image_format, entry.size_bytes)
            else:
                records[name] = DiskRecord(image_format)
                if entry.physical_block_size is not None:
                    tables[name]["physical_block_size"] = entry.physical_block_size
            if entry.fixed and not entry.thin:
                tables[name]["thin"] = False
    if options.as_copy:
        set_web(document, "off")  # the old server has its port
        remove_keys(document["server"], ("metrics", "on_problem"))
        for table in tables.values():
            remove_keys(table, _IDENTITY_KEYS)
    if portals := options.portals or _default_portals(config, inform, as_copy=options.as_copy):
        set_portals(document, portals)
        remove_keys(document["server"], ("advertise",))
    write_private(file, tomlkit.dumps(document).encode())
    return records


def _default_portals(config: Config, inform: Inform, *, as_copy: bool) -> list[str]:
    """Return the portals to use without --portal. Empty: those of the config."""
    old = config.server.portals
    hosts = dict.fromkeys(portal.host for portal in old if has_address(portal.host))
    if as_copy:  # a copy must not be reachable from more networks than its original
        port = _COPY_PORT
        while any(portal.port == port for portal in old):
            port += 1
        if not hosts:
            text = "the copy listens on 127.0.0.1 only; use --portal for another address"
            inform(logging.WARNING, f"This machine has none of the old addresses, so {text}")
        return [str(Endpoint(host, port)) for host in hosts or ["127.0.0.1"]]
    if hosts:
        for address in config.server.advertise:
            if not has_address(address.host):
                text = (
                    f"advertise lists {address}; change it if hosts cannot reach the server there"
                )
                inform(logging.WARNING, f"{CONFIG}: {text}")
        return []
    known = ", ".join(map(str, old))
    text = f"This machine has none of the old addresses ({known}), so the server listens on all"
    inform(logging.WARNING, text)
    return [f"0.0.0.0:{old[0].port}", f"[::]:{old[0].port}"]


def _name_of_copy(target: str) -> str:
    """Return a new target name. With the old one, hosts would treat both targets as one."""
    return f"{target if target.startswith('iqn.') else f'{_NAMING_AUTHORITY}:{target}'}-copy"
