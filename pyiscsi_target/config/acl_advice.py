"""Warnings about entries of `initiators` that can never match, or match something else.

They were accepted before, so they are no errors. Where only one meaning is possible, the model has
corrected them already.
"""

import ipaddress
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

from . import iscsi_names
from .messages import KeyPath, Message
from .model import InitiatorRule, TargetConfig, is_pattern
from .name_patterns import can_match
from .values import Endpoint, Network

# `*` after a dot is usual as a pattern for dates and domains, and further right for host names.
_LIKE_REGEX = re.compile(r"(iqn\.[0-9-]+(\.[^.:]+){2,}|.*:.*)\.\*")
_PLAIN = InitiatorRule(name="*")
_SUBNET_BITS = {4: 8, 6: 64}  # which are 0 in the address of most networks


def advise_admission(
    path: KeyPath, target: TargetConfig, portals: Sequence[Endpoint]
) -> Iterator[Message]:
    """`path`: of the target. `portals`: where its initiators arrive."""
    if not target.initiators:
        yield path, "admits no initiators; add initiators = ['iqn...']"
    wide: list[InitiatorRule] = []  # those that may match what comes later
    special: list[InitiatorRule] = []  # those of them that give initiators something of their own
    for index, rule in enumerate(target.initiators):
        where = (*path, "initiators", index)
        if rule.name is not None and (doubt := _doubt_name(rule.name)) is not None:
            yield where, doubt
        if rule.address is not None:
            doubt = _doubt_address(rule.address, portals)
            if doubt is not None:
                yield where, doubt
        is_special = not _is_alike(rule, _PLAIN)
        first = next((one for one in (wide if is_special else special) if _covers(one, rule)), None)
        if first is not None and not _is_alike(first, rule):
            yield where, f"has no effect, because '{first}' comes before it; move it up"
        if is_pattern(rule.name or "*") and (
            rule.address is None or rule.address.num_addresses > 1
        ):
            wide.append(rule)
            if is_special:
                special.append(rule)


def _doubt_name(name: str) -> str | None:
    if not is_pattern(name):
        prohibited = iscsi_names.prohibited_characters(name)
        if not prohibited:
            return None
        return (
            f"contains characters that RFC 3722 prohibits: {prohibited}; "
            "check the name of the initiator"
        )
    if not can_match(name):
        return (
            "matches no iSCSI name; in a pattern, '*' stands for any text, '?' for one character,"
            " and '[12]' for one of these"
        )
    if _LIKE_REGEX.fullmatch(name):
        return (
            f"admits only names that go on with a dot; write '{name[:-2]}*' for all that begin so,"
            f" or '{name[:-1]}?*' if you mean the dot"
        )
    return None


def _doubt_address(network: Network, portals: Sequence[Endpoint]) -> str | None:
    first, is_one = network.network_address, network.num_addresses == 1
    if is_one and first.is_unspecified:
        return f"is the address of no host; for all hosts, write '{first}/0'"
    if first.is_multicast:
        return "is the address of no host; write the one that the initiator has"
    bits = _SUBNET_BITS[first.version]
    if is_one and int(first) % (1 << bits) == 0:
        length = first.max_prefixlen - bits
        return f"looks like the address of a network; for its hosts, write '{first}/{length}'"
    if all(ipaddress.ip_address(portal.host).version != first.version for portal in portals):
        return f"admits nobody, because no portal has IPv{first.version}"
    return None


def _covers(wide: InitiatorRule, rule: InitiatorRule) -> bool:
    """Whether all initiators of the rule match the other one, as far as that is plain to see."""
    is_plain = rule.name is not None and not is_pattern(rule.name)
    if wide.name not in (None, "*", rule.name) and not (
        is_plain and fnmatchcase(str(rule.name), wide.name)
    ):
        return False
    if wide.address is None or rule.address is None:
        return wide.address is None
    network, part = wide.address, rule.address
    return network.prefixlen <= part.prefixlen and part.network_address in network


def _is_alike(one: InitiatorRule, other: InitiatorRule) -> bool:
    """Whether both give initiators the same."""
    keys = InitiatorRule.model_fields.keys() - {"name", "address"}
    return all(getattr(one, key) == getattr(other, key) for key in keys)
