"""An index that finds the rules for an initiator without scanning the whole ACL.

A rule is indexed by its exact name, its network, or the longer of its pattern's literal prefix and
suffix. A login therefore takes no longer with 90,000 names than with one.
"""

import ipaddress
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import chain

from ...config.model import InitiatorRule, is_pattern

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

_Prefix = tuple[int, int, int]  # IP version, length in bits, and these bits
_WILDCARDS = re.compile(r"[*?\[\]]")


class RuleIndex:
    """The rules of one target. Lookups respect their order in the file."""

    def __init__(self, rules: Sequence[InitiatorRule]) -> None:
        self._rules = rules
        self._names: dict[str, list[int]] = {}
        self._beginnings: dict[str, list[int]] = {}
        self._ends: dict[str, list[int]] = {}
        self._networks: dict[_Prefix, list[int]] = {}
        for number, rule in enumerate(rules):
            if rule.name is not None and not is_pattern(rule.name):
                self._names.setdefault(rule.name, []).append(number)
            elif rule.address is not None:
                prefix = _prefix(rule.address.network_address, rule.address.prefixlen)
                self._networks.setdefault(prefix, []).append(number)
            elif rule.name is not None:
                parts = _WILDCARDS.split(rule.name)
                if len(parts[0]) >= len(parts[-1]):
                    self._beginnings.setdefault(parts[0], []).append(number)
                else:
                    self._ends.setdefault(parts[-1], []).append(number)
        # Lookups try only these lengths, of which there are few.
        self._beginning_lengths = frozenset(map(len, self._beginnings))
        self._end_lengths = frozenset(map(len, self._ends))
        self._prefix_lengths = frozenset((version, length) for version, length, _ in self._networks)

    def first(self, name: str, address: Address | None) -> InitiatorRule | None:
        """Return the first rule that matches a normalized name and an address."""
        numbers = sorted(chain(*self._by_name(name), *self._by_address(address)))
        rules = (self._rules[number] for number in numbers)
        return next((rule for rule in rules if _matches(rule, name, address)), None)

    def of_name(self, name: str) -> Iterator[InitiatorRule]:
        """Yield all rules that match a normalized name, regardless of address."""
        for number in chain(*self._by_name(name), *self._networks.values()):
            rule = self._rules[number]
            if rule.name is None or _name_matches(rule.name, name):
                yield rule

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


def _matches(rule: InitiatorRule, name: str, address: Address | None) -> bool:
    if rule.name is not None and not _name_matches(rule.name, name):
        return False
    return rule.address is None or (address is not None and address in rule.address)


def _name_matches(wanted: str, name: str) -> bool:
    return fnmatchcase(name, wanted) if is_pattern(wanted) else name == wanted
