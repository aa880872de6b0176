"""Edits the `initiators` and the CHAP credentials of a target. See `edit`.

These lists are edited in place, so that they keep their comments. In some layouts, the text that
tomlkit then writes differs from its own view of the list, so each edit is verified with another
parser.
"""

import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import tomlkit
from tomlkit import TOMLDocument
from tomlkit.exceptions import ParseError
from tomlkit.items import AoT

from ..iscsi_names import copied_names, normalise
from ..model import InitiatorRule
from .edit import LayoutError, inline_text, target_table
from .toml_layout import dump_toml, move_up, repair_separators


@contextmanager
def _editing_list(
    document: TOMLDocument, target: str, key: str, by_hand: str
) -> Iterator[tuple[Any, list[Any]]]:
    """Yield the list at a target's `key`, and a plain copy. The block must edit both alike.

    Raises LayoutError, with the advice `by_hand`, if the list as it would be written then differs
    from the copy.
    """

    def read() -> list[Any]:
        return list(target_table(tomllib.loads(dump_toml(document)), target).get(key, ()))

    table = target_table(document, target)
    try:
        intended = read()
        yield table.get(key, []), intended
        repair_separators(table.get(key))
        is_written = read() == intended
    except tomllib.TOMLDecodeError, ParseError:
        is_written = False
    if not is_written:
        message = (
            "cannot be edited in its current layout, so access is unchanged; in an editor,"
            f" {by_hand}, and then reload the config"
        )
        raise LayoutError(("targets", target, key), message)


# Initiators


def add_initiators(document: TOMLDocument, target: str, entries: Sequence[str]) -> None:
    """Append names, patterns, addresses or networks to the `initiators` of an existing target."""
    if not entries:
        return
    target_table(document, target).setdefault("initiators", tomlkit.array())
    by_hand = f"add {_quoted(entries)}"
    with _editing_list(document, target, "initiators", by_hand) as (rules, intended):
        _append(rules, intended, entries)


def replace_initiators(
    document: TOMLDocument, target: str, kept: Collection[str], added: Sequence[str]
) -> None:
    """Remove a target's `initiators` except the `kept` ones, and append the `added` ones.

    Entries are given as the `str` of their rules, as in `written_entries`.
    """
    target_table(document, target).setdefault("initiators", tomlkit.array())
    by_hand = f"make its entries [{_quoted([*kept, *added])}]"
    with _editing_list(document, target, "initiators", by_hand) as (rules, intended):
        for index, rule in reversed(list(enumerate(intended))):
            entries = _entries(rule)
            remaining = [entry for entry in entries if entry in kept]
            if not remaining:
                del rules[index], intended[index]
            elif remaining != entries:
                rules[index] = intended[index] = " ".join(remaining)
        _append(rules, intended, added)


def _append(rules: Any, intended: list[Any], entries: Sequence[str]) -> None:
    for entry in entries:
        table = _as_table(entry)
        if isinstance(rules, AoT):
            rules.append(table)
            intended.append(table)
        elif len(table) > 1:  # a string cannot require both a name and an address
            inline = tomlkit.inline_table()
            inline.update(table)
            rules.append(inline)
            intended.append(table)
        else:
            rules.append(entry)
            intended.append(entry)


def remove_initiator(document: TOMLDocument, target: str, initiator: str) -> bool:
    """Remove a name, pattern, address or network from `initiators`. Return whether it was there.

    An entry that has both a name and an address also matches "NAME at ADDRESS".
    """
    wanted = _canonical(initiator)
    found = False
    by_hand = f"remove '{initiator}'"
    with _editing_list(document, target, "initiators", by_hand) as (rules, intended):
        for index, rule in reversed(list(enumerate(intended))):
            if isinstance(rule, str):
                forms = [_canonical(rule)]
            else:
                parts = [rule[key] for key in ("name", "address") if key in rule]
                forms = [_canonical(parts[0]), _canonical(" at ".join(parts))]
            if wanted in forms:
                del rules[index], intended[index]
            elif isinstance(rule, str) and len(wanted) == 1 and wanted[0] in forms[0]:
                other_patterns = [pattern for pattern in forms[0] if pattern != wanted[0]]
                rules[index] = intended[index] = " ".join(other_patterns)
            else:
                continue
            found = True
    return found


def move_initiator(document: TOMLDocument, target: str, entry: str, ahead_of: str) -> None:
    """Move `entry` above `ahead_of` in `initiators`. Both are given as the `str` of a rule."""
    by_hand = f"move '{entry}' above '{ahead_of}', give it its settings"
    with _editing_list(document, target, "initiators", by_hand) as (_, intended):
        index = _index_of(entry, intended)
        new_index = _index_of(ahead_of, intended)
        move_up(target_table(document, target), "initiators", index, new_index)
        intended.insert(new_index, intended.pop(index))


def rule_table(document: TOMLDocument, target: str, entry: str) -> Any:
    """Return the TOML table of an `initiators` entry, converting a string entry to a table."""
    table = _as_table(entry)
    by_hand = f"write '{entry}' as {inline_text(table)}, give it its settings"
    with _editing_list(document, target, "initiators", by_hand) as (rules, intended):
        index = _index_of(entry, intended)
        if isinstance(intended[index], str):
            entries = _entries(intended[index])
            position = entries.index(entry)
            rules[index] = tomlkit.value(inline_text(table))  # this keeps the line's comment
            intended[index] = table
            for offset, other in enumerate(entries):
                if offset != position:
                    rules.insert(index + offset, other)
                    intended.insert(index + offset, other)
            index += position
    return rules[index]


def written_entries(document: Mapping[str, Any], target: str) -> dict[str, Mapping[str, Any]]:
    """Return the TOML table of each `initiators` entry, keyed by the `str` of its rule.

    An entry that is written as a string has an empty table.
    """
    tables: dict[str, Mapping[str, Any]] = {}
    for rule in target_table(document, target).get("initiators", ()):
        for entry in _entries(rule):
            tables.setdefault(entry, {} if isinstance(rule, str) else rule)
    return tables


def _as_table(entry: str) -> dict[str, str]:
    name, _, address = entry.partition(" at ")
    if address:
        return {"name": name, "address": address}
    if InitiatorRule.from_str(entry).name is None:
        return {"address": entry}
    return {"name": entry}


def _quoted(entries: Sequence[str]) -> str:
    return ", ".join(f"'{entry}'" for entry in entries)


def _index_of(entry: str, rules: Any) -> int:
    return next(index for index, rule in enumerate(rules) if entry in _entries(rule))


def _entries(rule: Any) -> list[str]:
    """Return the `str` of each rule that one element of `initiators` defines."""
    if isinstance(rule, str):
        return _canonical(rule)  # a string can have several patterns
    keys = {key: str(rule[key]) for key in ("name", "address") if key in rule}
    return [str(InitiatorRule.model_validate(keys))]


def _canonical(text: str) -> list[str]:
    """Split an `initiators` entry into words, spelled so that equal rules compare equal."""
    words = []
    for word in copied_names(text):
        try:
            words.append(str(InitiatorRule.model_validate(word)))
        except ValueError:
            words.append(normalise(word))
    return words


# CHAP


def add_chap(document: TOMLDocument, target: str, user: str, secret_file: str) -> None:
    """Add a CHAP user and secret to a target."""
    table = target_table(document, target)
    new = {"user": user, "secret_file": secret_file}
    old = table.get("chap")
    if isinstance(old, AoT):
        by_hand = f'add the user "{user}" with a new secret file'
        with _editing_list(document, target, "chap", by_hand) as (chaps, intended):
            chaps.append(tomlkit.item(new))
            intended.append(new)
    else:
        _set_chap(table, [*_chaps(old), new])


def keep_last_chap(document: TOMLDocument, target: str) -> None:
    """Remove all of a target's CHAP credentials except the newest."""
    table = target_table(document, target)
    _set_chap(table, _chaps(table["chap"])[-1:])


def remove_chap(document: TOMLDocument, target: str) -> None:
    """Turn off CHAP and mutual CHAP for a target."""
    table = target_table(document, target)
    for key in ("chap", "mutual_chap"):
        table.pop(key, None)


def _chaps(chap: Any) -> list[dict[str, Any]]:
    plain = [] if chap is None else chap.unwrap()
    return plain if isinstance(plain, list) else [plain]


def _set_chap(table: Any, chaps: Sequence[Mapping[str, Any]]) -> None:
    entries = [*map(inline_text, chaps)]
    lines = "".join(f"    {entry},\n" for entry in entries)
    table.pop("chap", None)
    table["chap"] = tomlkit.value(entries[0] if len(entries) == 1 else f"[\n{lines}]")
