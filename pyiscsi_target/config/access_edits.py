"""Separates the edits that decide who may log in from all other edits of a config."""

import tomllib
from typing import Any

import tomlkit

from .iscsi_names import normalise

_TARGET_KEYS = ("enabled", "initiators", "chap", "mutual_chap")


def with_access_of(text: str, edited: str) -> str:
    """Return a config's text with the login rules and secrets of its `edited` version.

    Both must be valid. The result has no comments.
    """
    data, new = tomllib.loads(text), tomllib.loads(edited)
    new_targets = {normalise(name): table for name, table in new.get("targets", {}).items()}
    for name, table in data.get("targets", {}).items():
        for key in _TARGET_KEYS:
            _copy_key(new_targets.get(normalise(name), table), table, key)
    _copy_key(new.get("server", {}), data.setdefault("server", {}), "discovery")
    return tomlkit.dumps(data)


def changes_only_access(text: str, edited: str) -> bool:
    """Return whether `with_access_of` has all of an edit."""
    return tomllib.loads(with_access_of(text, edited)) == {"server": {}} | tomllib.loads(edited)


def _copy_key(source: dict[str, Any], target: dict[str, Any], key: str) -> None:
    if key in source:
        target[key] = source[key]
    else:
        target.pop(key, None)
