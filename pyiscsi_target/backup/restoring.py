"""Makes a server from a backup: in another folder, and perhaps on another machine."""

import logging
import os
import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import tomlkit

from ..config.create import numbers
from ..config.edit import set_portals, set_web
from ..config.load import ConfigError, load_config
from ..config.model import Config
from ..config.own_addresses import has_address
from ..state.store import Document, StateError, is_in_use
from ..storage.base import StorageError, StorageFault
from ..storage.file.durability import sync_directory
from ..util.errors import ExpectedError, UsageError
from .folder import CONTENTS, UNFINISHED, backups_in, contents_of, one_at_a_time, settle
from .images import Progress, copy_image, digest_of, unreliable
from .portable import CONFIG, DISKS, SECRETS, STATE, remove

_REPLACED = "config.replaced"
_COPY_PORT = 3261  # the old server has 3260
_NAMING_AUTHORITY = "iqn.2026-11.org.pyiscsi-target"

Tell = Callable[[int, str], None]
"""Gets what a person should know, with its level of the module `logging`."""


@dataclass(frozen=True, slots=True)
class Restore:
    """How to restore a server `into` a folder.

    `as_copy`: it can run beside the old one, because its targets and disks have other names.
    `portals`: where it listens; empty: where the old one did, if that is possible. `replaces`: an
    older config with its state and disks may be moved away.
    """

    into: Path
    as_copy: bool = False
    portals: Sequence[str] = ()
    replaces: bool = False


def restore(folder: Path, wanted: Restore, tell: Tell, advance: Callable[[int, int], None]) -> Path:
    """Restore the backup `folder`, or the newest good one in it. Returns which one.

    `advance` gets the bytes that are done, and all. Raises ExpectedError; then nothing has
    changed.
    """
    backups = [folder] if (folder / CONTENTS).exists() else backups_in(folder)
    if not backups:
        raise UsageError(f"{folder}: has no backup")
    with one_at_a_time(wanted.into):
        in_the_way = _in_the_way(wanted)
        for backup in backups:
            try:
                contents = _contents(backup, is_chosen=backup == folder)
                _restore(backup, contents["files"], wanted, in_the_way, tell, advance)
            except _Damaged as error:
                if backup == backups[-1]:
                    raise
                tell(logging.WARNING, f"{error}. The backup before it is restored.")
            else:
                return backup
    raise AssertionError


class _Damaged(ExpectedError):
    """The backup is not as it was written, or not whole."""


def _contents(backup: Path, *, is_chosen: bool) -> Document:
    """What the backup says about itself. Unless the operator chose it, all disks must be in it."""
    try:
        contents = contents_of(backup)
    except StateError as error:
        raise _Damaged(f"{backup}: is damaged: {error}") from error
    if any(Path(name).is_absolute() or ".." in Path(name).parts for name in contents["files"]):
        raise _Damaged(f"{backup}: is damaged: it names files outside of itself")
    if contents["missing"] and not is_chosen:
        missing = ", ".join(contents["missing"])
        hint = "to restore the other disks, name this folder"
        raise _Damaged(f"{backup}: has no content of {missing}, which did not work then; {hint}")
    return contents


def _in_the_way(wanted: Restore) -> list[Path]:
    """What has to make room. Raises ExpectedError if it must not."""
    config = wanted.into / CONFIG
    found = [config.with_name(name) for name in (CONFIG, STATE, SECRETS, DISKS)]
    found = [path for path in found if os.path.lexists(path)]
    if found and not wanted.replaces:
        message = "exists already; restore into another folder, or use --force to move it away"
        raise StorageError(StorageFault.INVALID, f"{found[0]}: {message}")
    with suppress(ConfigError):
        if is_in_use(load_config(config).server.state_dir):
            raise StateError(f"{config}: its server is running; stop it first")
    return found


def _restore(
    backup: Path,
    files: Mapping[str, str],
    wanted: Restore,
    in_the_way: Sequence[Path],
    tell: Tell,
    advance: Callable[[int, int], None],
) -> None:
    into, new = wanted.into, wanted.into / UNFINISHED
    new.mkdir(mode=0o700)
    try:
        _copy(backup, files, new, advance)
        if wanted.as_copy:
            shutil.rmtree(new / STATE)  # so the server draws new identities
        _adapt(new / CONFIG, wanted, tell)
        settle(new, into)
        if in_the_way:
            names = (into / f"{_REPLACED}{number}" for number in numbers())
            old = next(name for name in names if not name.exists())
            old.mkdir(mode=0o700)
            tell(logging.INFO, f"{old}: has the config that was there, with its files")
            for path in in_the_way:
                path.rename(old / path.name)
        for name in (DISKS, SECRETS, STATE, CONFIG):  # the config comes last
            if (new / name).exists():
                (new / name).rename(into / name)
        sync_directory(into)
    finally:
        shutil.rmtree(new, ignore_errors=True)


def _copy(
    backup: Path, files: Mapping[str, str], new: Path, tell: Callable[[int, int], None]
) -> None:
    """Copy the `files`, and compare them with their digests. Raises _Damaged."""
    try:
        sizes = {name: (backup / name).stat().st_size for name in files}
    except FileNotFoundError as error:
        raise _Damaged(f"{backup}: is damaged: {error}") from error
    progress = Progress(2 * sum(sizes.values()), tell)
    for name, digest in files.items():
        (new / name).parent.mkdir(mode=0o700, exist_ok=True)
        try:
            copied = copy_image(backup / name, new / name, progress)
        except StorageError as error:
            if error.fault is not StorageFault.MEDIUM:
                raise
            raise _Damaged(f"{backup}: is damaged: {error}") from error
        if copied != digest:
            raise _Damaged(f"{backup}: is damaged: {name} is not as it was written")
        progress.next(sizes[name])
        if digest_of(new / name, progress) != digest:
            raise unreliable(new.parent)
        progress.next(sizes[name])


# The config


def _adapt(file: Path, wanted: Restore, tell: Tell) -> None:
    """Let the config fit this machine, and a copy run beside the old server."""
    config, text = load_config(file), file.read_text(encoding="utf-8")
    if wanted.as_copy:
        for name in config.targets:
            written = rf"([\"']){re.escape(name)}\1"
            text = re.sub(written, f'"{_other_name(name)}"', text, flags=re.IGNORECASE)
    document = tomlkit.parse(text)
    if wanted.as_copy:
        set_web(document, "off")  # the old server has its port
        remove(document["server"], ("metrics", "on_problem"))
        for disk in document.get("disks", {}).values():
            remove(disk, ("serial", "naa"))
    portals = wanted.portals or _usual_portals(config, tell, as_copy=wanted.as_copy)
    if portals:
        set_portals(document, portals)
        remove(document["server"], ("advertise",))
    file.write_text(tomlkit.dumps(document), encoding="utf-8")
    load_config(file)


def _usual_portals(config: Config, tell: Tell, *, as_copy: bool) -> list[str]:
    """Where the server listens unless the operator says it. Empty: as the config says."""
    old = config.server.portals
    if as_copy:
        port = _COPY_PORT
    elif any(has_address(portal.host) for portal in old):
        for address in config.server.advertise:
            if not has_address(address.host):
                text = f"advertise has {address}: change that if hosts do not reach this machine so"
                tell(logging.WARNING, f"{CONFIG}: {text}")
        return []
    else:
        port = old[0].port
        known = ", ".join(map(str, old))
        text = f"listens at all addresses of this machine, which has none of its old ones: {known}"
        tell(logging.WARNING, f"{CONFIG}: {text}")
    return [f"0.0.0.0:{port}", f"[::]:{port}"]


def _other_name(target: str) -> str:
    """The name of a copied target. With the old one, hosts would take both for one target."""
    return f"{target if target.startswith('iqn.') else f'{_NAMING_AUTHORITY}:{target}'}-copy"
