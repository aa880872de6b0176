"""Warnings about settings that are valid but probably unintended."""

import ipaddress
import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from ..storage.formats import VHD_DYNAMIC_MAX_BYTES, ImageFormat
from ..util import shell
from ..util.times import time_zone_problem
from . import iscsi_names
from .access.acl_advice import advise_acl
from .advertising import unused_advertised_addresses
from .messages import KeyPath, Message, Unfinished
from .model import Authentication, Config, TargetConfig
from .secret_uses import chap_uses, unusable_secrets
from .values import (
    MAX_WINDOWS_SECRET_BYTES,
    MIN_SECRET_BYTES,
    Endpoint,
    Secret,
    disk_size_warning,
    likely_typo,
    throughput_warning,
)

_SHELL_OPERATORS = frozenset({"|", ">", ">>", "<", "&&", "||", "2>&1"})
_SHELL = shell.advice(posix='"sh", "-c"', windows='"powershell", "-Command"')
_EXAMPLE_COMMAND = shell.advice(
    posix='["mail", "-s", "alert", "root"]', windows='["msg", "*", "alert"]'
)
_VALUE_CHECKS: Mapping[str | int, Callable[[object], str | None]] = {
    "size": disk_size_warning,
    "max_throughput": throughput_warning,
}


def advise(config: Config) -> Iterator[Message]:
    """Yield warnings with their keys. Checks the permissions of secret files and programs."""
    if not config.targets:
        remedy = "create one in the web UI or with `pyiscsi-target target add NAME`"
        yield (), Unfinished(f"has no targets yet; {remedy}")
    yield from unused_advertised_addresses(config.server)
    yield from _notification_program(config.server.on_problem)
    for use in unusable_secrets(config):
        yield use.key, use.describe_problem()
    for name, notification in config.notifications.items():
        for why in _check_mode(notification.secret):
            yield ("notifications", name, "secret_file"), why
        if notification.secret.is_available and (warning := notification.warning) is not None:
            remedy = f"Enter its settings again with `pyiscsi-target notification change {name}`"
            yield ("notifications", name, "secret_file"), f"{warning}. {remedy}"
    yield from _authentication(("server", "discovery"), config.server.discovery)
    for name, target in config.targets.items():
        path = ("targets", name)
        yield from _authentication(path, target)
        for index, rule in enumerate(target.initiators):
            yield from _authentication((*path, "initiators", index), rule)
        yield from advise_acl(path, target, config.server.portals)
        yield from _luns(path, target)
        yield from _connections(path, target, config.server.portals)
    if config.jobs and (problem := time_zone_problem()):
        yield (), f"has jobs that would run at the wrong time, because {problem}"
    yield from _unused_disks(config)
    yield from _stale_jobs(config)
    yield from _large_vhds(config)
    yield from _cached_despite_failover(config)


def advise_values(data: dict[str, Any]) -> Iterator[Message]:
    """Yield warnings about how values are written, which only the parsed TOML (`data`) reveals."""
    yield from _ambiguous_values(data, ())
    for name, target in data.get("targets", {}).items():
        if (normal := iscsi_names.normalise(name)) != name:
            yield (
                ("targets", name),
                f'is served as "{normal}", because iSCSI names are lower case (RFC 3722). If'
                " iscsiadm has a record with the old spelling, delete it and run discovery again"
                " (docs/migration.md); then write the name in lower case here",
            )
        for index, rule in enumerate(target.get("initiators", ())):
            text = rule.get("name", "") if isinstance(rule, dict) else rule
            if ":.*" not in text:
                continue
            for pattern in iscsi_names.copied_names(text):
                if pattern.endswith(":.*"):
                    yield (
                        ("targets", name, "initiators", index),
                        f"allows every initiator whose name begins with '{pattern[:-2]}'; write"
                        f" '{pattern[:-2]}*' if that is intended, or remove it",
                    )


def _ambiguous_values(data: Any, path: KeyPath) -> Iterator[Message]:
    pairs = data.items() if isinstance(data, dict) else enumerate(data)
    for key, value in pairs:
        here = (*path, key)
        if isinstance(value, dict | list):
            yield from _ambiguous_values(value, here)
        elif key in _VALUE_CHECKS and (why := _VALUE_CHECKS[key](value)) is not None:
            yield here, why


def _connections(
    path: KeyPath, target: TargetConfig, portals: Sequence[Endpoint]
) -> Iterator[Message]:
    """Warn if a session cannot use several networks (RFC 7143 section 4.4.1)."""
    has_wildcard = any(ipaddress.ip_address(portal.host).is_unspecified for portal in portals)
    if target.connections_per_session > 1 and len(portals) > 1 and not has_wildcard:
        yield (
            (*path, "connections_per_session"),
            "cannot combine two networks, because each listed portal is a separate portal group,"
            " and a session stays within one. Use the wildcard portal, portals = ['0.0.0.0:3260'],"
            " while the hosts are disconnected, or use multipath I/O",
        )


def _notification_program(words: tuple[str, ...]) -> Iterator[Message]:
    """Warn if `on_problem` cannot run. Never quotes arguments, which may hold a webhook URL."""
    if not words:
        return
    key, program = ("server", "on_problem"), words[0]
    if shutil.which(program) is None:
        if os.path.isfile(program) and os.path.dirname(program):
            remedy = shell.advice(
                posix=f"run: {shell.join(['chmod', '+x', program])}",
                windows='for a script, write ["powershell", "-File", "..."]',
            )
            yield key, f"is not executable; {remedy}"
        elif " " in program:
            yield (
                key,
                "is not an existing program, so notifications will fail; write each argument as a"
                f" separate string, like {_EXAMPLE_COMMAND}",
            )
        elif "://" in program:
            yield key, "is a URL, not a program; to send alerts to it, use `notification add`"
        elif os.path.dirname(program):
            yield key, f"{program} does not exist, so notifications will fail; correct the path"
        else:
            yield (
                key,
                f'"{program}" is not in PATH, so notifications will fail; install it, or write'
                f' "./{program}" for a file next to the config',
            )
    for index, word in enumerate(words[1:], start=1):
        if word in _SHELL_OPERATORS or word.startswith("~/"):
            yield (*key, index), f'is passed literally, without a shell; use [{_SHELL}, "..."]'
        elif word.startswith(("./", "../")):
            yield (*key, index), "depends on the server's working directory; use an absolute path"


def _cached_despite_failover(config: Config) -> Iterator[Message]:
    if not config.server.moves:
        return
    for name, disk in config.disks.items():
        if disk.write_cache and not (disk.read_only or disk.is_volatile):
            yield (
                ("disks", name, "write_cache"),
                "loses acknowledged writes at a failover (moves = true), and the initiators that"
                " were writing then get I/O errors until they restart; remove it",
            )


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
            yield (
                where,
                "has no LUN 0, so iPXE, the open-source initiator for macOS and URLs that end in /0"
                " fail, and Windows is untested; add a disk as LUN 0, but do not renumber LUNs that"
                " are in use",
            )
        if not luns and (where != (*path, "luns") or needs_default):
            yield where, Unfinished("is empty, so these initiators see no disks; add LUNs")


def _large_vhds(config: Config) -> Iterator[Message]:
    for name, disk in config.disks.items():
        if disk.image_format is ImageFormat.VHD and (disk.size_bytes or 0) > VHD_DYNAMIC_MAX_BYTES:
            yield (
                ("disks", name, "size"),
                f"exceeds the VHD limit of Hyper-V and QEMU ({VHD_DYNAMIC_MAX_BYTES >> 30} GiB);"
                " use a .vhdx image",
            )


def _stale_jobs(config: Config) -> Iterator[Message]:
    remedy = "so its runs will fail; correct the job with `schedule change`"
    for name, job in config.snapshot_jobs.items():
        for disk in job.disks:
            if disk not in config.disks:
                yield ("snapshot_jobs", name, "disks"), f'lists the unknown disk "{disk}", {remedy}'
        if job.target is not None and job.target not in config.targets:
            yield ("snapshot_jobs", name, "target"), f"is an unknown target, {remedy}"


def _unused_disks(config: Config) -> Iterator[Message]:
    used = {disk for target in config.targets.values() for disk in target.disks}
    for name in config.disks:
        if name not in used:
            yield (
                ("disks", name),
                Unfinished(
                    "is not used by any target, so no initiator sees it; map it with `disk map`"
                ),
            )


def _authentication(path: KeyPath, authentication: Authentication) -> Iterator[Message]:
    for use in chap_uses(path, authentication):
        assert use.user is not None
        if (why_not := likely_typo(use.user, "name")) is not None:
            yield (*use.key[:-1], "user"), why_not
        for why in _check_secret(use.secret):
            yield use.key, why


def _check_secret(secret: Secret) -> Iterator[str]:
    if (likely_typo := secret.likely_typo()) is not None:
        yield likely_typo
    length_bytes = len(secret.reveal())
    if length_bytes > MAX_WINDOWS_SECRET_BYTES:
        yield (
            f"contains a secret of {length_bytes} bytes; Windows accepts only "
            f"{MIN_SECRET_BYTES} to {MAX_WINDOWS_SECRET_BYTES}"
        )
    yield from _check_mode(secret)


def _check_mode(secret: Secret) -> Iterator[str]:
    """Warn if other users can access the secret's file."""
    if os.name != "posix":
        return
    try:
        mode = secret.path.stat().st_mode & 0o777
    except OSError:
        return
    if mode & 0o077:
        command = shell.join(["chmod", "600", str(secret.path)])
        yield f"is readable by other users (mode {mode:04o}); run: {command}"
