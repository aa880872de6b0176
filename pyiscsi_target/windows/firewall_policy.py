"""Evaluates the settings of Windows Firewall as the registry stores them. Does no I/O.

MS-GPFAS 2.2.2.19 has the syntax of a rule. Unlike the output of netsh, it is not translated.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

Rule = Mapping[str, Sequence[str]]
_PORTS = ("lport", "lport2_10", "lport2_20")
# Keys that limit a rule to Store apps and similar programs, so that it never applies to a service.
_FOR_APPS = {"apppkgid", "pfn", "luown", "ttk", "ttk2_22", "ttk2_27", "ttk2_28"}


class Network(NamedTuple):
    """How the firewall classifies an interface. An unidentified network is public."""

    profile: str = "public"
    interface_type: str = "lan"


class Cause(Enum):
    """Why the firewall closes a port. Adding an allow rule helps only with `NO_ALLOW_RULE`."""

    NO_ALLOW_RULE = auto()
    BLOCK_RULE = auto()
    MANAGED_BLOCK_RULE = auto()
    LOCAL_RULES_IGNORED = auto()
    NO_EXCEPTIONS = auto()


class Block(NamedTuple):
    """The reason why the firewall blocks a port."""

    cause: Cause
    rule: str = ""  # the name of the block rule, in lower case


def parse_rule(text: str) -> Rule:
    """Return the values of each key in `v2.10|Action=Allow|...`, all in lower case."""
    rule: dict[str, list[str]] = {}
    for field in text.lower().split("|"):
        key, _, value = field.partition("=")
        rule.setdefault(key, []).append(value)
    return rule


@dataclass(frozen=True, slots=True)
class Policy:
    """The firewall's settings and rules. A policy without settings blocks nothing."""

    settings: Mapping[str, Mapping[str, object]]
    """The registry values of each profile, including those of Group Policy."""
    local_rules: Sequence[Rule] = ()
    managed_rules: Sequence[Rule] = ()

    def has_rule(self, name: str, profile: str) -> bool:
        """Return whether a local rule of this name covers the profile, even if it is disabled."""
        return any(
            rule.get("name") == [name.lower()] and profile in rule.get("profile", [profile])
            for rule in self.local_rules
        )

    def block_of(
        self, network: Network, port: int, owner: Mapping[str, Sequence[str]]
    ) -> Block | None:
        """Return why no peer on a network can connect to a TCP port, or None if some can.

        `owner` maps the rule keys "app" and "svc" to the lower-case values that identify the
        server.
        """
        settings = self.settings.get(network.profile, {})
        if not settings.get("EnableFirewall"):
            return None
        wanted = {"active": ["true"], "dir": ["in"], "protocol": ["6"], **owner}
        wanted |= {"profile": [network.profile], "iftype": [network.interface_type]}
        is_merged = settings.get("AllowLocalPolicyMerge", 1)
        local = self.local_rules if is_merged else ()
        rules = [known for known in (*self.managed_rules, *local) if _applies(known, port, wanted)]
        for rule in rules:
            if rule.get("action") == ["block"] and {"ra4", "la4", "if"}.isdisjoint(rule):
                cause = Cause.MANAGED_BLOCK_RULE if rule in self.managed_rules else Cause.BLOCK_RULE
                return Block(cause, rule.get("name", [""])[0])
        if settings.get("DefaultInboundAction") == 0:
            return None
        if settings.get("DoNotAllowExceptions"):
            return Block(Cause.NO_EXCEPTIONS)
        if any(rule.get("action") == ["allow"] for rule in rules):
            return None
        return Block(Cause.NO_ALLOW_RULE if is_merged else Cause.LOCAL_RULES_IGNORED)


def _applies(rule: Rule, port: int, wanted: Mapping[str, Sequence[str]]) -> bool:
    ranges = [value.split("-") for key in _PORTS for value in rule.get(key, ())]
    # A port can also be a keyword, such as RPC.
    numeric = [bounds for bounds in ranges if all(map(str.isdecimal, bounds))]
    return (
        _FOR_APPS.isdisjoint(rule)
        and all({*rule.get(key, values)} & {*values} for key, values in wanted.items())
        and (not ranges or any(int(bounds[0]) <= port <= int(bounds[-1]) for bounds in numeric))
    )
