"""Predicts what a changed config does to the next start, with the checks of the `check` command.

Both configs are checked, and only new problems are reported. Only the parts that differ are
checked, under a deadline, so that a hung drive blocks no change.
Added disks are not opened, because whatever adds one opens it anyway.
"""

import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from ...config.advice import advise, advise_values
from ...config.messages import KeyPath, Message, Unfinished, spell
from ...config.model import Config
from ...config.values import Endpoint
from ...server.reload.plan import Finding, new_findings
from ...storage.formats import ImageFormat
from ...util.deadlines import SPIN_UP_S, run_unless_stalled
from ...util.long_lists import join_abbreviated
from .certificate_check import inspect_certificate
from .container_files import data_without_volume
from .file_advice import Folder, folder_warnings, server_folders, space_limit_warnings
from .preflight import try_portals, web_problems, why_disk_unusable
from .state_advice import changed_identities, lost_registrations
from .web_process import Https

TIMEOUT_S = SPIN_UP_S

_NO_WEB_UI = "The web UI will not work after a restart"

_Check = Callable[[Config], Iterable[Finding]]


def next_start_findings(
    before: Config, after: Config, base_dir: Path, own: Sequence[Endpoint] | None = None
) -> list[Finding]:
    """Return what `check` would report for `after`, but not for `before`. Blocking.

    `own` are the addresses that the server listens on, or None if it is not running. A running
    server checks the registrations itself. Changes and stores nothing.
    """
    checks: dict[KeyPath, _Check] = {}
    if before.server != after.server:
        checks["server", "portals"] = partial(_portals, own=own or ())
        checks["server", "web"] = partial(_web, own=own or ())
        checks["server",] = partial(_folders, base_dir=base_dir, known=server_folders(before))
    if Https.of(before.server) != Https.of(after.server):
        checks["server", "web_certificate"] = _certificate
    checks[()] = _advice
    if own is None and (before.server, before.targets) != (after.server, after.targets):
        checks["targets",] = lost_registrations
    if moved := {name for name, _ in _paths(after) - _paths(before)}:
        checks["disks",] = partial(_new_paths, disks=moved, base_dir=base_dir)
    for name in _affected_disks(before, after):
        checks["disks", name] = partial(_disk, name=name, base_dir=base_dir)

    # A check that hangs says nothing about a later one, which has other configs.
    calls = {key: partial(_new_findings, check, before, after) for key, check in checks.items()}
    results = run_unless_stalled({call: call for call in calls.values()}, TIMEOUT_S)
    findings = [finding for result in results.values() for finding in result]
    if late := [key for key, call in calls.items() if call not in results]:
        findings.append(_unchecked(late))
    return findings


def _new_findings(check: _Check, before: Config, after: Config) -> list[Finding]:
    findings = [*check(after)]
    known = [*check(before)] if findings else []
    return new_findings(known, findings)


def _paths(config: Config) -> set[tuple[str, str]]:
    return {(name, disk.path) for name, disk in config.disks.items()}


def _affected_disks(before: Config, after: Config) -> Iterator[str]:
    """Yield the disks that would be opened with different settings."""
    lost_folders = set(before.server.parent_folders) - set(after.server.parent_folders)
    for name, disk in after.disks.items():
        may_have_parents = disk.image_format is not ImageFormat.RAW
        is_changed = before.disks.get(name) != disk or (lost_folders and may_have_parents)
        if is_changed and name in before.disks:
            yield name


def _unchecked(keys: Sequence[KeyPath]) -> Finding:
    what = join_abbreviated((spell(key) or "the config" for key in keys), limit=1)
    text = (
        f"The check of {what} timed out, so it is not known whether a restart would work. Run the"
        " `check` command when all drives are responding."
    )
    return Finding(keys[0], text)


# The checks


def _portals(config: Config, own: Sequence[Endpoint]) -> Iterator[Finding]:
    problems, can_start = try_portals(config.server, own)
    for key, why in problems:
        if can_start:
            yield Finding(key, f"The server will start without portal {why}.")
        else:
            yield Finding(key, f"The server will not start again: portal {why}.", needs_force=True)


def _web(config: Config, own: Sequence[Endpoint]) -> Iterator[Finding]:
    for key, why in web_problems(config.server, own):
        yield Finding(key, f"{_NO_WEB_UI}, because of `{key[-1]}`: {why}.")


def _certificate(config: Config) -> Iterator[Finding]:
    key, found = ("server", "web_certificate"), inspect_certificate(config.server)
    if found is not None and found.is_usable:
        yield from _warnings([(key, f"{found.text}; renew it")])
    elif found is not None:
        yield Finding(key, f"{_NO_WEB_UI}: {found.text}.")


def _folders(config: Config, base_dir: Path, known: Sequence[Folder]) -> Iterator[Finding]:
    folders = [folder for folder in server_folders(config) if folder not in known]
    return _warnings(folder_warnings(folders, base_dir))


def _advice(config: Config) -> Iterator[Finding]:
    messages = (*advise(config), *advise_values(tomllib.loads(config.source.text)))
    return _warnings((key, why) for key, why in messages if not isinstance(why, Unfinished))


def _new_paths(config: Config, disks: Collection[str], base_dir: Path) -> Iterator[Finding]:
    yield from _warnings(changed_identities(config, disks))
    for key, path in data_without_volume(config, base_dir).items():
        yield Finding(
            key,
            f"{path} is on no volume, so it will be deleted with the container. The `check` command"
            " shows how to keep it.",
        )


def _disk(config: Config, name: str, base_dir: Path) -> Iterator[Finding]:
    config = config.model_copy(update={"disks": {name: config.disks[name]}})
    if (why := why_disk_unusable(config, name, base_dir)) is not None:
        yield Finding(("disks", name), f'Disk "{name}" will not be ready after a restart: {why}.')
    yield from _warnings(space_limit_warnings(config, base_dir))


def _warnings(messages: Iterable[Message]) -> Iterator[Finding]:
    for key, why in messages:
        yield Finding(key, warning_text(key, why))


def warning_text(key: KeyPath, why: str) -> str:
    """Return a warning about a config key as a sentence."""
    match key:  # unmapping a disk causes these, so its user may never have seen the config
        case ("targets", target, "luns"):
            return f'Target "{target}" {why}.'
        case ("targets", target, "initiators", _, "luns"):
            return f'The LUN map of an initiator on target "{target}" {why}.'
    # Omit list indexes from the key, so that the warning stays the same when other entries are
    # removed.
    name = spell(tuple(part for part in key if isinstance(part, str))) or "config"
    return f"Warning for {name}: {why}."
