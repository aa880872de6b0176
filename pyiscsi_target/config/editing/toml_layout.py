"""Parses and serializes TOML so that a comment stays with the table below it.

tomlkit treats the comment above a table as the end of the previous table. A new key or table would
therefore be inserted below that comment, and removing a table would delete the next table's comment
and keep its own. While a document is edited, such comments are encoded in the header of their
table, and a table to be removed is only marked there. `dump_toml` then works on the text.
"""

import re
import secrets
from itertools import pairwise
from typing import Any

import tomlkit
from tomlkit import TOMLDocument
from tomlkit.items import AoT, Array, Null, SingleKey, Table, Whitespace

# Marks an encoded comment in a table's header. It is random, so that no value can imitate it.
_ABOVE = f"above-{secrets.token_hex(8)}-"
_REMOVED = "\N{OBJECT REPLACEMENT CHARACTER}"

_HEADER_LINE = re.compile(r"""[ \t]*\[\[?(?:[\w. \t-]|"[^"]*"|'[^']*')+\]\]?[ \t]*(?:#.*)?""")
_ENCODED = re.compile(rf"^(.*)#{_ABOVE}([0-9a-f]+);", re.MULTILINE)
_HEADER = re.compile(r"^(?=[ \t]*\[)", re.MULTILINE)
# The comment above a table. A comment at the top of the file does not match.
_COMMENT_ABOVE = re.compile(r"(?<=\n\n)(?:[ \t]*#.*\n)+\Z")
# The comments and empty lines that end a table.
_END = re.compile(r"(?:^[ \t]*(?:#.*)?\n)*\Z", re.MULTILINE)
# A line that starts with a string or an inline table, and the comments above it
_ELEMENT_LINES = re.compile(r"""^(?:[ \t]*(?:#.*)?\n)*[ \t]*["'{].*\n""", re.MULTILINE)
_EMPTY_LINE = re.compile(r"^[ \t]*\n", re.MULTILINE)


def parse_toml(text: str) -> TOMLDocument:
    """Parse text with LF line endings for editing. Only `dump_toml` may serialize the result."""
    lines: list[str] = []
    for line in text.split("\n"):
        if _HEADER_LINE.fullmatch(line) and (start := _start_of_comment(lines)) < len(lines):
            above = "".join(f"{comment}\n" for comment in lines[start:])
            lines[start:] = [f"{line}#{_ABOVE}{above.encode().hex()};"]
        else:
            lines.append(line)
    return tomlkit.parse("\n".join(lines))


def _start_of_comment(lines: list[str]) -> int:
    """Return the index at which the comments for a table that follows `lines` begin.

    Comments between the last key and an empty line belong to the previous table, and those at the
    top of the file to no table.
    """
    start = len(lines)
    while start and lines[start - 1].lstrip()[:1] in ("", "#"):
        start -= 1
    if not start:
        return len(lines)
    empty = (index + 1 for index in range(start, len(lines)) if not lines[index].strip())
    return next(empty, start)


def dump_toml(document: TOMLDocument) -> str:
    """Serialize a document from `parse_toml`."""
    text = tomlkit.dumps(document)
    text = _ENCODED.sub(lambda found: bytes.fromhex(found[2]).decode() + found[1], text)
    return _without_removed(text)


def repair_separators(array: object) -> None:
    """Add the line breaks and commas that tomlkit omits when it edits an array with comments."""
    if not isinstance(array, Array):
        return
    groups = array._value  # each group has an indent, a value, a comma and a comment
    if groups and groups[-1].comment is not None:
        array.add_line(indent="")  # put the closing bracket on a new line, after the comment
    for previous, group in pairwise(groups):
        if previous.comment is not None and (group.indent is None or "\n" not in group.indent.s):
            group.indent = Whitespace("\n    ")
    unseparated = None
    for group in groups:
        if group.indent is not None and "," in group.indent.s:
            unseparated = None
        if group.value is not None and not isinstance(group.value, Null):
            if unseparated is not None:
                unseparated.comma = Whitespace(",")
            unseparated = group
        if group.comma is not None:
            unseparated = None


def move_up(table: Any, key: str, index: int, new_index: int) -> None:
    """Move an element of an array, with its comments if each element has a line to itself."""
    array = table[key]
    text = array.as_string()
    lines = _ELEMENT_LINES.findall(text)
    if isinstance(array, AoT) or len(lines) != len(array) or not _is_one_per_line(array, lines):
        array.insert(new_index, array.pop(index))
        return
    head, _, tail = text.partition("".join(lines))
    element = re.escape(array[index].as_string())
    with_comma = re.sub(rf"(?m)^(\s*{element})(\s*,)?", r"\1,", lines.pop(index))
    lines.insert(new_index, with_comma)
    table[key] = tomlkit.value(head + "".join(lines) + tail)


def _is_one_per_line(array: Any, lines: list[str]) -> bool:
    starts = (text.splitlines()[-1].lstrip() for text in lines)
    return all(
        map(str.startswith, starts, (element.as_string() for element in array), strict=False)
    )


def remove_table(tables: Any, name: str) -> None:
    """Remove a table, its subtables and their comments when the document is serialized."""
    if isinstance(tables[name], Table) and tables[name].display_name:
        _mark_removed(tables[name])
    else:  # an inline or dotted table has no header to mark
        del tables[name]


def rename_table(document: TOMLDocument, section: str, name: str, new: str) -> None:
    """Rename a table in `section`, with its subtables. Only serialization sees the new name."""
    # tomlkit cannot rename a table, and one that is split across the file has several parts.
    for parts in [part.value.body for key, part in document.body if key and key.key == section]:
        for index, (key, table) in enumerate(parts):
            if key is not None and key.key == name:
                parts[index] = (renamed := SingleKey(new, sep=key.sep)), table
                renamed._dotted = key.is_dotted()
                _forget_headers(table)


def _forget_headers(item: object) -> None:
    """Make tomlkit derive the headers of a table and its subtables from their keys."""
    if isinstance(item, Table):
        item.display_name = None
        for _, inner in item.value.body:
            _forget_headers(inner)
    elif isinstance(item, AoT):
        for inner in item.body:
            _forget_headers(inner)


def _mark_removed(item: object) -> None:
    if isinstance(item, Table):
        item.comment(item.trivia.comment + _REMOVED)
        for inner in item.values():
            _mark_removed(inner)
    elif isinstance(item, AoT):
        for table in item:
            _mark_removed(table)


def _without_removed(text: str) -> str:
    kept, *tables = _HEADER.split(text)
    for table in tables:
        if _REMOVED in table.partition("\n")[0]:
            kept = _COMMENT_ABOVE.sub("", kept)
            end = _END.search(table)
            assert end is not None
            table = _EMPTY_LINE.split(end[0], maxsplit=1)[-1]  # keep the next table's comment
        kept += table
    return kept.rstrip("\n") + "\n"
