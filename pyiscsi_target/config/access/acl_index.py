"""An index that finds the rules for an initiator without scanning the whole ACL.

A rule is indexed by its exact name, its network, or the longer of its pattern's literal prefix and
suffix. A login therefore takes no longer with 90,000 names than with one.

`me@localhost` takes the place of a network, but matches the owner of the client's socket. No
network covers it, because that user can connect from any of the server's addresses. It is taken to
overlap only the networks that have a loopback address.

Commands and `check` ask the same index about a set of initiators, which is also written as a rule.
"""

import heapq
import ipaddress
import re
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import chain

from ..model import InitiatorRule, is_pattern
from ..values import User

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

# A network as (IP version, prefix length in bits, the prefix as an integer).
_Prefix = tuple[int, int, int]
_WILDCARDS = re.compile(r"[*?\[\]]")
_LOOPBACK = ipaddress.ip_network("127.0.0.0/8"), ipaddress.ip_network("::1")


class RuleIndex:
    """The rules of one target. Lookups respect their order in the file."""

    def __init__(self, rules: Sequence[InitiatorRule]) -> None:
        self.rules = rules
        self._names: dict[str, list[int]] = {}
        self._beginnings: dict[str, list[int]] = {}
        self._ends: dict[str, list[int]] = {}
        self._networks: dict[_Prefix, list[int]] = {}
        self._own_user: list[int] = []
        for number, rule in enumerate(rules):
            if rule.name and rule.has_exact_name:
                self._names.setdefault(rule.name, []).append(number)
            elif rule.address is User.OWN:
                self._own_user.append(number)
            elif rule.address is not None:
                prefix = _prefix(rule.address.network_address, rule.address.prefixlen)
                self._networks.setdefault(prefix, []).append(number)
            elif rule.name is not None:
                parts = _WILDCARDS.split(rule.name)
                if len(parts[0]) >= len(parts[-1]):
                    self._beginnings.setdefault(parts[0], []).append(number)
                else:
                    self._ends.setdefault(parts[-1], []).append(number)
        self._named = sorted(
            chain(*self._names.values(), *self._beginnings.values(), *self._ends.values())
        )
        self._addressed = sorted(chain(self._own_user, *self._networks.values()))
        # A lookup tries only the prefix and suffix lengths that occur in the rules, which are few.
        self._beginning_lengths = frozenset(map(len, self._beginnings))
        self._end_lengths = frozenset(map(len, self._ends))
        self._prefix_lengths = frozenset((version, length) for version, length, _ in self._networks)

    def first(
        self, name: str, address: Address | None, *, is_own_user: bool = False
    ) -> InitiatorRule | None:
        """Return the first rule that matches a normalized name, an address and a socket's owner."""
        numbers = sorted(chain(self._own_user, *self._by_name(name), *self._by_address(address)))
        rules = (self.rules[number] for number in numbers)
        return next((rule for rule in rules if _matches(rule, name, address, is_own_user)), None)

    def of_name(self, name: str) -> Iterator[InitiatorRule]:
        """Yield all rules that match a normalized name, regardless of address."""
        for number in chain(*self._by_name(name), self._addressed):
            rule = self.rules[number]
            if rule.name is None or _name_matches(rule.name, name):
                yield rule

    def covering(self, initiators: InitiatorRule) -> InitiatorRule | None:
        """Return the first rule that matches every initiator that the rule `initiators` matches."""
        address = None if initiators.network is None else initiators.network.network_address
        named = self._by_name(initiators.name or "*")
        numbers = sorted(chain(self._own_user, *named, *self._by_address(address)))
        rules = (self.rules[number] for number in numbers)
        return next((rule for rule in rules if covers(rule, initiators)), None)

    def overlapping(
        self, initiators: InitiatorRule
    ) -> Iterator[tuple[InitiatorRule, InitiatorRule]]:
        """Yield each rule that may match some of `initiators`, with the subset it matches."""
        named: Iterable[Sequence[int]] = [self._named]
        if initiators.name and initiators.has_exact_name:
            named = self._by_name(initiators.name)
        addressed: Iterable[Sequence[int]] = [self._addressed]
        if initiators.network and initiators.has_exact_address:
            addressed = [self._own_user, *self._by_address(initiators.network.network_address)]
        for number in heapq.merge(*named, *addressed):
            rule = self.rules[number]
            if (common := _intersection(rule, initiators)) is not None:
                yield rule, common

    def deciding(self, initiators: InitiatorRule) -> Iterator[tuple[InitiatorRule, InitiatorRule]]:
        """Like `overlapping`, but omit each rule whose subset an earlier rule already covers."""
        for rule, common in self.overlapping(initiators):
            if self.covering(common) is rule:
                yield rule, common
            if covers(rule, initiators):
                return

    def _by_name(self, name: str) -> Iterator[Sequence[int]]:
        yield self._names.get(name, ())
        for length in self._beginning_lengths:
            yield self._beginnings.get(name[:length], ())
        for length in self._end_lengths:
            yield self._ends.get(name[-length:], ())

    def _by_address(self, address: Address | None) -> Iterator[Sequence[int]]:
        for version, length in self._prefix_lengths:
            if address is not None and address.version == version:
                yield self._networks.get(_prefix(address, length), ())


def _prefix(address: Address, length: int) -> _Prefix:
    return address.version, length, int(address) >> (address.max_prefixlen - length)


def _matches(rule: InitiatorRule, name: str, address: Address | None, is_own_user: bool) -> bool:
    if rule.name is not None and not _name_matches(rule.name, name):
        return False
    if rule.address is User.OWN:
        return is_own_user
    return rule.address is None or (address is not None and address in rule.address)


def _name_matches(wanted: str, name: str) -> bool:
    return fnmatchcase(name, wanted) if is_pattern(wanted) else name == wanted


def covers(wide: InitiatorRule, rule: InitiatorRule) -> bool:
    """Return True if `wide` is known to match every initiator that `rule` matches."""
    return _covers_address(wide, rule) and _covers_name(wide.name or "*", rule.name or "*")


def _covers_address(wide: InitiatorRule, rule: InitiatorRule) -> bool:
    if wide.address is None or rule.address is None:
        return wide.address is None
    if wide.address is User.OWN or rule.address is User.OWN:
        return wide.address is rule.address
    network, part = wide.address, rule.address
    return network.prefixlen <= part.prefixlen and part.network_address in network


def _covers_name(wide: str, name: str) -> bool:
    if not is_pattern(name):
        return _name_matches(wide, name)
    beginning = _WILDCARDS.split(wide)[0]
    return wide == name or (wide == f"{beginning}*" and name.startswith(beginning))


def _intersection(rule: InitiatorRule, other: InitiatorRule) -> InitiatorRule | None:
    """Return a rule for the initiators that both rules match, or None if there are none.

    If no single pattern describes the common names, the result has the pattern of `rule`. The
    same applies to its address, if the rules are for `me@localhost` and a loopback network.
    """
    if _covers_address(rule, other):
        address = other.address
    elif _covers_address(other, rule) or _share_own_user(rule, other):
        address = rule.address
    else:
        return None
    name, other_name = rule.name or "*", other.name or "*"
    if _covers_name(name, other_name):
        name = other_name
    elif not _covers_name(other_name, name) and not _patterns_may_overlap(name, other_name):
        return None
    return InitiatorRule.model_construct(name=name, address=address)


def _share_own_user(rule: InitiatorRule, other: InitiatorRule) -> bool:
    """Return whether one rule is for `me@localhost`, and the other includes a loopback address."""
    network = rule.network or other.network
    if network is None or User.OWN not in (rule.address, other.address):
        return False
    return any(network.overlaps(loopback) for loopback in _LOOPBACK)


def _patterns_may_overlap(pattern: str, other: str) -> bool:
    """Return whether both arguments are patterns whose literal prefixes and suffixes agree."""
    if not (is_pattern(pattern) and is_pattern(other)):
        return False
    beginning, *_, end = _WILDCARDS.split(pattern)
    other_beginning, *_, other_end = _WILDCARDS.split(other)
    if not (beginning.startswith(other_beginning) or other_beginning.startswith(beginning)):
        return False
    return end.endswith(other_end) or other_end.endswith(end)
