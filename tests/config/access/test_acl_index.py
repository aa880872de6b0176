"""The rule index gives the same result as checking all rules in order."""

import ipaddress
from fnmatch import fnmatchcase
from itertools import product

import pytest

from pyiscsi_target.config.access import acl_index
from pyiscsi_target.config.access.acl_index import RuleIndex
from pyiscsi_target.config.model import InitiatorRule

RULES = (
    "iqn.2026-11.lab.example:a1",
    {"name": "iqn.2026-11.lab.example:a1", "address": "192.0.2.7"},
    {"name": "iqn.2026-11.lab.example:b*", "address": "192.0.2.0/24"},
    "*:[ab]1",
    "*:b?",
    "iqn.2026-11.lab.example:?1",
    "*",
    "192.0.2.7",
    "192.0.0.0/16",
    "2001:db8::/32",
    "fe80::7%eth0",
    "0.0.0.0/0",
)
NAMES = ("iqn.2026-11.lab.example:a1", "iqn.2026-11.lab.example:b1", "iqn.2026-11.lab:b22", "iqn.")
ADDRESSES = ("192.0.2.7", "192.0.2.8", "203.0.113.1", "2001:db8::1", "2001:db9::1", "fe80::7%eth0")


def _rule_matches(rule, name, address):
    return fnmatchcase(name, rule.name or "*") and (
        rule.address is None or (address is not None and address in rule.address)
    )


@pytest.mark.parametrize("first", range(len(RULES)))
def test_index_finds_the_first_matching_rule(first):
    rules = [InitiatorRule.model_validate(rule) for rule in (*RULES[first:], *RULES[:first])]
    index = RuleIndex(rules)
    for name, source in product(NAMES, (None, *map(ipaddress.ip_address, ADDRESSES))):
        expected = next((rule for rule in rules if _rule_matches(rule, name, source)), None)
        assert index.first(name, source) is expected, (name, source)
    for name in NAMES:
        found = {id(rule) for rule in index.of_name(name)}
        assert found == {id(rule) for rule in rules if fnmatchcase(name, rule.name or "*")}


@pytest.mark.parametrize(
    "form",
    ["iqn.2026-11.lab.example:host{}", "*:host{}", "iqn.2026-11.lab.example:host{}*", "10.0.0.{}"],
)
def test_lookup_compares_only_candidate_rules(form, monkeypatch):
    index = RuleIndex([InitiatorRule.model_validate(form.format(n)) for n in range(100, 250)])
    compared: list[InitiatorRule] = []
    matches = acl_index._matches
    monkeypatch.setattr(
        acl_index, "_matches", lambda rule, *host: compared.append(rule) or matches(rule, *host)
    )
    host = "iqn.2026-11.lab.example:host249", ipaddress.ip_address("10.0.0.249")
    assert index.first(*host) is compared[0]
    assert len(compared) == 1
    assert index.first("iqn.2026-11.lab.example:x", None) is None
    assert len(compared) == 1
