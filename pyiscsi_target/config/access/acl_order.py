"""Decides what the order of `initiators` means for entries that overlap.

The first match wins, so an entry *hides* the settings of a later one from the initiators that match
both. An entry without settings of its own is *plain*. For example:

    initiators = [
        { name = "iqn.2026-11.lab:web", max_iops = 500 },
        "192.0.2.0/24",
        { name = "iqn.2026-11.lab:sql", chap = ... },
    ]

The first entry is an *exception* to the network: it is more specific, so it belongs above it. The
network is plain, and hides the secret of `sql`, which can log in from there without CHAP.
`hidden_settings` reports that. If a command has just set the secret, `entry_to_pass` returns the
network, and the command moves `sql` above it. If the network had a LUN map, `sql` would lose that
by moving, so the command would only warn. After a move, `changes_precedence` is true, and the
server treats the reload as a revocation.
"""

from collections.abc import Collection, Iterator, Sequence

from ..model import InitiatorRule
from ..values import User
from .acl_index import RuleIndex, covers

SETTINGS = {
    "luns": "LUN map",
    "chap": "CHAP secret",
    "mutual_chap": "mutual CHAP secret",
    "max_iops": "IOPS limit",
    "max_throughput": "throughput limit",
}
"""The keys of an `initiators` entry other than name and address, with their names in messages."""


def own_settings(rule: InitiatorRule) -> dict[str, object]:
    """Return the settings of an `initiators` entry. A secret appears as its user and file."""
    settings = {key: getattr(rule, key) for key in SETTINGS}
    settings["chap"] = [*map(str, rule.chap)] or None
    settings["mutual_chap"] = rule.mutual_chap and str(rule.mutual_chap)
    return {key: value for key, value in settings.items() if value is not None}


def describe_settings(rule: InitiatorRule) -> str:
    return " and ".join(SETTINGS[key] for key in own_settings(rule))


def is_exception(rule: InitiatorRule, general: InitiatorRule) -> bool:
    """Return whether `rule` is more specific than `general`, so that it belongs before it."""
    if rule.has_exact_name != general.has_exact_name:
        return rule.has_exact_name
    if rule.address is User.OWN and general.network is not None:
        return True
    return covers(general, rule) and not covers(rule, general)


def hidden_settings(all_rules: RuleIndex) -> Iterator[tuple[int, InitiatorRule]]:
    """Yield (position, earlier entry) for each entry whose settings an earlier one can hide.

    Only the first entry that hides them is reported.
    """
    # An index without the exact names, so that a network is not compared with thousands of them.
    without_names = None
    for number, rule in enumerate(all_rules.rules):
        if not own_settings(rule):
            continue
        index = all_rules
        if not rule.has_exact_name:
            if without_names is None:
                without_names = RuleIndex(
                    [other for other in index.rules if not other.has_exact_name]
                )
            index = without_names
        for earlier, _ in index.deciding(rule):
            if own_settings(earlier) != own_settings(rule) and not is_exception(earlier, rule):
                yield number, earlier
                break


def why_hidden(rule: InitiatorRule, earlier: InitiatorRule) -> str:
    """Return the warning that `earlier` hides `rule`. The text starts by quoting `rule`."""
    logins = "" if covers(earlier, rule) else f" on logins that match '{earlier}'"
    cause = "that entry" if logins else f"'{earlier}'"
    text = f"'{rule}' has no effect{logins}, because {cause} comes before it"
    if own_settings(rule):
        text += f"; to apply its {describe_settings(rule)}, move it above that entry in the config"
        text += " file, and reload"
    if own_settings(earlier):
        text += f"; ahead of '{earlier}', it would lose that entry's {describe_settings(earlier)}"
    return text


def entry_to_pass(
    rules: Sequence[InitiatorRule], rule: InitiatorRule, keys: Collection[str]
) -> InitiatorRule | None:
    """Return the entry that `rule` must move ahead of, now that a command has set its `keys`.

    Returns None if no entry hides `rule`, or if the move would do more than apply those keys.
    """
    if not rule.has_exact_name or own_settings(rule).keys() - keys:
        return None
    first = None
    for earlier, _ in RuleIndex(rules).overlapping(rule):
        if earlier is rule:
            break
        if first is not None and own_settings(earlier):
            return None
        if first is None and not own_settings(earlier):
            first = earlier
        elif first is None and not is_exception(earlier, rule):
            return None
    return first


def changes_precedence(before: Sequence[InitiatorRule], after: Sequence[InitiatorRule]) -> bool:
    """Return whether an entry has moved or been inserted ahead of one with different settings.

    Only an entry that used to be the first match for some of the same initiators counts.
    """
    if not any(map(own_settings, after)):
        return False
    positions = _positions(after)
    old_positions = _positions(before)
    index = RuleIndex(before)
    # The lowest old position among the entries that now come after `rule`.
    lowest_below = len(before)
    for number, rule in reversed([*enumerate(after)]):
        old_position = old_positions.get(str(rule), len(before))
        if old_position <= lowest_below:  # `rule` has not moved ahead of any entry
            lowest_below = old_position
            continue
        for former, _ in index.deciding(rule):
            is_passed = positions.get(str(former), number) > number
            if is_passed and own_settings(former) != own_settings(rule):
                return True
    return False


def _positions(rules: Sequence[InitiatorRule]) -> dict[str, int]:
    """Return the index at which each rule first appears, keyed by the rule's `str`."""
    return {str(rule): number for number, rule in reversed([*enumerate(rules)])}
