"""Warnings about entries of `initiators` that never match, or match more or less than intended.

Released versions accept these entries, so they cannot be errors. Where the intent is unambiguous,
the model has already corrected them.
"""

import ipaddress
import re
from collections.abc import Iterator, Sequence

from .. import iscsi_names
from ..messages import KeyPath, Message, Unfinished
from ..model import TargetConfig, is_pattern
from ..values import Endpoint, Network
from .acl_index import RuleIndex
from .acl_order import hidden_settings, own_settings, why_hidden
from .name_patterns import can_match

# `.*` after an IQN's date or partial domain is a normal glob. After a full domain or a colon, it
# was probably meant as a regular expression.
_LIKE_REGEX = re.compile(r"(iqn\.[0-9-]+(\.[^.:]+){2,}|.*:.*)\.\*")
_LOOPBACK = {ipaddress.ip_network("127.0.0.0/8"), ipaddress.ip_network("::1/128")}
# By IP version: an address that ends in this many zero bits is probably meant as a network.
_SUBNET_BITS = {4: 8, 6: 64}


def advise_acl(
    path: KeyPath, target: TargetConfig, portals: Sequence[Endpoint]
) -> Iterator[Message]:
    """Yield warnings about the ACL of the target at key `path`."""
    if not target.initiators:
        yield path, Unfinished("allows no initiators; add them with `pyiscsi-target allow`")
    rules = RuleIndex(target.initiators)
    hidden = dict(hidden_settings(rules))
    # A list with both loopback networks, as earlier releases wrote for `serve IMAGE`, is meant for
    # both IP versions. Do not warn about the one that is unused.
    is_dual_stack = _LOOPBACK.issubset(rule.address for rule in target.initiators)
    for index, rule in enumerate(target.initiators):
        where = (*path, "initiators", index)
        if rule.name is not None and (warning := _name_warning(rule.name)) is not None:
            yield where, warning
        if rule.network is not None:
            warning = _address_warning(rule.network, portals, is_dual_stack=is_dual_stack)
            if warning is not None:
                yield where, warning
        first = rules.covering(rule) or rule
        if index in hidden:
            yield where, why_hidden(rule, hidden[index])
        elif first is not rule and own_settings(first) != own_settings(rule):
            yield where, why_hidden(rule, first)


def _name_warning(name: str) -> str | None:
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
            f"matches only names that continue with a dot; write '{name[:-2]}*' to match any"
            f" suffix, or '{name[:-1]}?*' if the dot is intended"
        )
    return None


def _address_warning(
    network: Network, portals: Sequence[Endpoint], *, is_dual_stack: bool
) -> str | None:
    first, is_one = network.network_address, network.num_addresses == 1
    if is_one and first.is_unspecified:
        return f"matches no initiator; to allow every address, write '{first}/0'"
    if first.is_multicast:
        return "is a multicast address; write the initiator's own address"
    bits = _SUBNET_BITS[first.version]
    if is_one and int(first) % (1 << bits) == 0:
        length = first.max_prefixlen - bits
        return f"looks like a network address; to allow the network, write '{first}/{length}'"
    if is_dual_stack and (network.is_loopback or (network.is_private and not is_one)):
        return None
    if all(ipaddress.ip_address(portal.host).version != first.version for portal in portals):
        return f"matches no initiator, because no portal uses IPv{first.version}"
    return None
