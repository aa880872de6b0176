"""Warnings about a valid config: settings that were probably not intended."""

import os
import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ..storage.create import ImageFormat
from ..storage.vhd.format import DYNAMIC_MAX_BYTES
from .acl_advice import advise_admission
from .advertising import unheard_addresses
from .messages import KeyPath, Message
from .model import Authentication, ChapConfig, Config, TargetConfig
from .values import (
    MAX_WINDOWS_SECRET_BYTES,
    MIN_SECRET_BYTES,
    Secret,
    doubt,
    doubt_disk_size,
    doubt_throughput,
)

_DOUBTS: Mapping[str | int, Callable[[object], str | None]] = {
    "size": doubt_disk_size,
    "max_throughput": doubt_throughput,
}


def advise(config: Config) -> Iterator[Message]:
    """Warnings, each with its key. Reads the permissions of secret files."""
    if not config.targets:
        yield (), 'has no targets, so nothing is served; add a [targets."iqn..."] section'
    yield from unheard_addresses(config.server)
    yield from _authentication(("server", "discovery"), config.server.discovery)
    for name, target in config.targets.items():
        path = ("targets", name)
        yield from _authentication(path, target)
        for index, rule in enumerate(target.initiators):
            yield from _authentication((*path, "initiators", index), rule)
        yield from advise_admission(path, target, config.server.portals)
        yield from _luns(path, target)
    yield from _unused_disks(config)
    yield from _large_vhds(config)


def advise_values(data: Any, path: KeyPath = ()) -> Iterator[Message]:
    """Warnings about values that may mean something else than they seem to. `data`: parsed TOML."""
    pairs = data.items() if isinstance(data, dict) else enumerate(data)
    for key, value in pairs:
        here = (*path, key)
        if isinstance(value, dict | list):
            yield from advise_values(value, here)
        elif key in _DOUBTS and (why := _DOUBTS[key](value)) is not None:
            yield here, why


def _luns(path: KeyPath, target: TargetConfig) -> Iterator[Message]:
    maps = [((*path, "luns"), target.luns)]
    maps += [
        ((*path, "initiators", index, "luns"), rule.luns)
        for index, rule in enumerate(target.initiators)
        if rule.luns is not None
    ]
    needs_default = any(rule.luns is None for rule in target.initiators)
    for where, luns in maps:
        if luns and 0 not in luns:
            yield where, "has no LUN 0, which Windows needs; give one disk the LUN 0"
        if not luns and (where != (*path, "luns") or needs_default):
            yield where, "is empty, so these initiators see no disks; add LUNs"


def _large_vhds(config: Config) -> Iterator[Message]:
    for name, disk in config.disks.items():
        if disk.image_format is ImageFormat.VHD and (disk.size_bytes or 0) > DYNAMIC_MAX_BYTES:
            yield (
                ("disks", name, "size"),
                f"is more than Hyper-V and QEMU open in a VHD ({DYNAMIC_MAX_BYTES >> 30} GiB);"
                " use a .vhdx image",
            )


def _unused_disks(config: Config) -> Iterator[Message]:
    used: set[str] = set()
    for target in config.targets.values():
        used.update(target.luns.values())
        for rule in target.initiators:
            used.update((rule.luns or {}).values())
    for name in config.disks:
        if name not in used:
            yield (
                ("disks", name),
                "is not used by any target; add it to some luns, or remove it",
            )


def _authentication(path: KeyPath, authentication: Authentication) -> Iterator[Message]:
    chaps = authentication.chap
    secrets: dict[KeyPath, ChapConfig | None] = {
        ("chap", index) if len(chaps) > 1 else ("chap",): chap for index, chap in enumerate(chaps)
    }
    secrets["mutual_chap",] = authentication.mutual_chap
    for key, chap in secrets.items():
        if chap is not None:
            if (why_not := doubt(chap.user, "name")) is not None:
                yield (*path, *key, "user"), why_not
            for why in _check_secret(chap.secret):
                yield (*path, *key, "secret_file"), why


def _check_secret(secret: Secret) -> Iterator[str]:
    if (doubt := secret.doubt()) is not None:
        yield doubt
    length_bytes = len(secret.reveal())
    if length_bytes > MAX_WINDOWS_SECRET_BYTES:
        yield (
            f"contains a secret of {length_bytes} bytes; Windows accepts only "
            f"{MIN_SECRET_BYTES} to {MAX_WINDOWS_SECRET_BYTES}"
        )
    mode = _shared_mode(secret)
    if mode:
        command = shlex.join(["chmod", "600", str(secret.path)])
        yield f"is readable by other users (mode {mode:04o}); run: {command}"


def _shared_mode(secret: Secret) -> int:
    """The permissions of the file if it is accessible to other users, else 0."""
    if os.name != "posix":
        return 0
    try:
        mode = secret.path.stat().st_mode & 0o777
    except OSError:
        return 0
    return mode if mode & 0o077 else 0
