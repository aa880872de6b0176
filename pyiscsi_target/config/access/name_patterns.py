"""Determines whether an initiator name pattern can match any valid name.

Names have only a few formats (RFC 7143 section 4.2.7), so a plausible pattern may match nothing:
`[2001:db8::7]`, `eui.*:host`, or a regular expression. Each format is simulated as a
nondeterministic automaton, with the pattern as its input.
"""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from ..iscsi_names import check_name

_DIGITS, _HEX = "0123456789", "0123456789abcdef"
_IN_LABEL = "abcdefghijklmnopqrstuvwxyz0123456789-_"  # `_` is prohibited, but some hosts use it
_IN_DOMAIN, _IN_REST = _IN_LABEL + ".", _IN_LABEL + ".:"

# A name format is a sequence of character sets. A string matches one of its characters, and a
# string inside a list matches any number of them.
_Form = Sequence[str | list[str]]
_DATES: tuple[_Form, ...] = tuple(
    (*"iqn.", *[_DIGITS] * 4, "-", *month) for month in (("0", "123456789"), ("1", "012"))
)
_DOMAIN: _Form = (".", _IN_LABEL, [_IN_DOMAIN])
_ENDS: tuple[_Form, ...] = ((), (":", _IN_REST, [_IN_REST]))
_FORMS: tuple[_Form, ...] = (
    *((*date, *_DOMAIN, *end) for date in _DATES for end in _ENDS),
    (*"eui.", *[_HEX] * 16),
    (*"naa.", *[_HEX] * 16),
    (*"naa.", *[_HEX] * 32),
)

_PART = re.compile(r"\*|\[!?\]?[^\]]*\]|.", re.DOTALL)  # tokenizes a pattern as `fnmatch` does


def can_match(pattern: str) -> bool:
    """Return whether any valid normalized name matches the pattern."""
    try:
        check_name(pattern.replace("*", "1"))  # a shortcut for the common case
    except ValueError:
        return any(_matches_form(_PART.findall(pattern), form) for form in _FORMS)
    return True


def _matches_form(pattern: Sequence[str], form: _Form) -> bool:
    """Return whether the pattern can match a name of this format.

    All positions in the format that the pattern may have reached are tracked together.
    """
    positions = _reach(form, [0])
    for part in pattern:
        if not positions:
            return False
        if part == "*":
            positions = {*range(min(positions), len(form) + 1)}
            continue
        after = set()
        for position in positions - {len(form)}:
            wanted = form[position]
            if _fits(part, wanted[0] if isinstance(wanted, list) else wanted):
                after.add(position if isinstance(wanted, list) else position + 1)
        positions = _reach(form, after)
    return len(form) in positions


def _reach(form: _Form, positions: Iterable[int]) -> set[int]:
    """Return `positions`, plus those reached by skipping repeated sets, which may match nothing."""
    reached = set()
    for position in positions:
        reached.add(position)
        while position < len(form) and isinstance(form[position], list):
            position += 1
            reached.add(position)
    return reached


def _fits(part: str, characters: str) -> bool:
    # A non-ASCII letter fits only the free-text parts of a name.
    if not part.isascii():
        return characters in (_IN_LABEL, _IN_DOMAIN, _IN_REST)
    if len(part) == 1:
        return part == "?" or part in characters
    return any(fnmatchcase(character, part) for character in characters)
