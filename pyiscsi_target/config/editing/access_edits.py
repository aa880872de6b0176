"""Separates a command's change of access from the pending edits of a config file.

A revocation must not wait for edits that the server refuses. The command then names the keys that
it has changed, and the server copies only those from the file into its running config. This is not
a general merge: if the keys depend on a pending edit, the command fails.
"""

import tomllib
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import tomlkit

from ..access.acl_index import RuleIndex
from ..access.acl_order import SETTINGS, entry_to_pass
from ..model import Authentication, Config, InitiatorRule, TargetConfig
from ..tables.authentication import CHAP_KEYS
from .edit import target_table

_TARGET_KEYS = ("enabled", *CHAP_KEYS)

_Table = dict[str, Any]


class AccessKey(NamedTuple):
    """A part of a config that decides logins.

    The key `initiators` covers which entries a target has, but not the entries' settings.
    """

    target: str | None
    """The target's name, or None for the discovery settings."""
    entry: str | None = None
    """An entry of the target's `initiators`, as the `str` of its rule."""
    key: str | None = None
    """The key that changed, or None if the entry itself was added or removed."""


class DependsOnPendingEdit(Exception):
    """An access change cannot be applied without a pending edit. The message says why."""


class _Entry(NamedTuple):
    rule: InitiatorRule
    table: _Table


def entries_of(target: TargetConfig) -> dict[str, InitiatorRule]:
    """Return a target's `initiators` by their `str`. Of duplicates, only the first is kept."""
    entries: dict[str, InitiatorRule] = {}
    for rule in target.initiators:
        entries.setdefault(str(rule), rule)
    return entries


def changed_access(before: Config, after: Config) -> Iterator[AccessKey]:
    """Yield the access keys that differ, for discovery and for the targets in both configs."""
    for key in _differing(before.server.discovery, after.server.discovery, CHAP_KEYS):
        yield AccessKey(None, key=key)
    for name, old in before.targets.items():
        yield from changed_in_target(name, old, after.targets.get(name, old))


def changed_in_target(name: str, old: TargetConfig, new: TargetConfig) -> Iterator[AccessKey]:
    if old == new:
        return
    for key in _differing(old, new, _TARGET_KEYS):
        yield AccessKey(name, key=key)
    old_entries = entries_of(old)
    new_entries = entries_of(new)
    for entry in old_entries | new_entries:
        if entry not in old_entries or entry not in new_entries:
            yield AccessKey(name, entry)
            continue
        for key in _differing(old_entries[entry], new_entries[entry], SETTINGS):
            yield AccessKey(name, entry, key)


def _differing(old: object, new: object, keys: Collection[str]) -> list[str]:
    return [key for key in keys if getattr(old, key) != getattr(new, key)]


def changes_only_access(before: Config, after: Config) -> bool:
    """Return whether two configs are equal except for the keys that decide logins."""
    return _without_access(before) == _without_access(after)


def _without_access(config: Config) -> _Table:
    data = tomllib.loads(config.source.text)
    data.setdefault("server", {}).pop("discovery", None)
    for table in data.get("targets", {}).values():
        for key in ("initiators", *_TARGET_KEYS):
            table.pop(key, None)
    return data


def with_access_of(running: Config, edited: Config, keys: Sequence[AccessKey]) -> str:
    """Return the text of the `running` config, with `keys` copied from the `edited` config.

    The result has no comments. Raises DependsOnPendingEdit.
    """
    data = tomllib.loads(running.source.text)
    new = tomllib.loads(edited.source.text)
    for name in dict.fromkeys(key.target for key in keys):
        named = [key for key in keys if key.target == name]
        if name is None:
            source = new.get("server", {}).get("discovery", {})
            table = data.setdefault("server", {}).setdefault("discovery", {})
        elif name in running.targets and name in edited.targets:
            source = target_table(new, name)
            table = target_table(data, name)
            if AccessKey(name, key="chap") in named:
                _require_old_secrets(running.targets[name], edited.targets[name])
            entries = _entries(running.targets[name], table)
            new_entries = _entries(edited.targets[name], source)
            entries = _with_named_entries(entries, new_entries, named)
            _copy_settings(entries, new_entries, named)
            table["initiators"] = [entry.table for entry in entries]
        else:
            raise DependsOnPendingEdit(f"the running server has no target {name}")
        for key in _TARGET_KEYS:
            if AccessKey(name, key=key) in named:
                _copy_key(source, table, key)
    return tomlkit.dumps(data)


def _require_old_secrets(running: Authentication, edited: Authentication) -> None:
    """Raise DependsOnPendingEdit if the file's older CHAP users differ from the running ones.

    A command adds only the newest user, so any other difference is a pending edit.
    """
    kept = [*map(str, edited.chap[:-1])]
    if kept and kept != [*map(str, running.chap)]:
        raise DependsOnPendingEdit("the running server has other CHAP users than the file")


def _entries(target: TargetConfig, table: _Table) -> list[_Entry]:
    """Pair each rule of a target with its TOML table. A rule written as a string gets a table."""
    tables = []
    for written in table.get("initiators", ()):
        if not isinstance(written, str):
            tables.append(written)
            continue
        rules = TargetConfig.model_validate({"initiators": (written,)}).initiators
        tables += ({"name" if rule.name else "address": str(rule)} for rule in rules)
    return [*map(_Entry, target.initiators, tables, strict=False)]


def _with_named_entries(
    running: list[_Entry], edited: list[_Entry], keys: Sequence[AccessKey]
) -> list[_Entry]:
    """Return the `running` entries with the additions and removals that `keys` specify.

    A specified entry is removed if the edited file lacks it, and appended if only the file has it.
    """
    in_running = {str(entry.rule) for entry in running}
    in_file = {str(entry.rule) for entry in edited}
    named = {key.entry for key in keys if key.key is None}
    if any(key.key == "initiators" for key in keys):
        named.update(in_running, in_file)
    entries, removed = [], []
    for entry in running:
        is_named = str(entry.rule) in named or entry.rule.name in named
        if is_named and str(entry.rule) not in in_file:
            removed.append(entry.rule)
        else:
            entries.append(entry)
    added = named - in_running
    entries += (entry for entry in edited if str(entry.rule) in added)
    _require_nobody_cut_off(removed, entries, edited)
    return entries


def _require_nobody_cut_off(
    removed: list[InitiatorRule], remaining: list[_Entry], edited: list[_Entry]
) -> None:
    served = RuleIndex([entry.rule for entry in remaining])
    pending = RuleIndex([entry.rule for entry in edited if not served.covering(entry.rule)])
    for rule in removed:
        # Removing an exact name is meant to cut off that node, so its loss of access is no error.
        if rule.has_exact_name:
            continue
        for successor, initiators in pending.overlapping(rule):
            if served.covering(initiators) is None:
                raise DependsOnPendingEdit(
                    f"'{successor}' would lose access, because only a pending edit allows it"
                )


def _copy_settings(running: list[_Entry], edited: list[_Entry], keys: Sequence[AccessKey]) -> None:
    """Copy the entry settings that `keys` specify from `edited` to `running`.

    If an earlier entry would hide the new settings, the entry moves up, as it did in the file.
    """
    for name in dict.fromkeys(key.entry for key in keys if key.entry and key.key):
        settings = {key.key for key in keys if key.entry == name and key.key}
        entry = _find(running, name)
        for key in settings:
            _copy_key(_find(edited, name).table, entry.table, key)
        passed = entry_to_pass([other.rule for other in running], entry.rule, settings)
        if passed is not None and settings & entry.table.keys():
            running.remove(entry)
            running.insert(running.index(_find(running, str(passed))), entry)


def _find(entries: list[_Entry], name: str) -> _Entry:
    for entry in entries:
        if str(entry.rule) == name:
            return entry
    raise DependsOnPendingEdit(f"the entry '{name}' is itself a pending edit")


def _copy_key(source: _Table, target: _Table, key: str) -> None:
    if key in source:
        target[key] = source[key]
    else:
        target.pop(key, None)
