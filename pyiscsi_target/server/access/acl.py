"""Access control: which initiators may use which targets, and which disks they see there.

Access is denied unless a rule matches. This module works on config values only.
"""

import ipaddress
from collections.abc import Mapping
from typing import NamedTuple

from ...config import iscsi_names
from ...config.access.acl_index import Address as Address
from ...config.access.acl_index import RuleIndex
from ...config.model import Authentication, Config, InitiatorRule, TargetConfig
from ...config.tables.fields import Digest
from ...iscsi.chap import Credentials
from ...iscsi.keys import CRC32C, NONE
from ...iscsi.keys import Limits as EngineLimits

LunMap = Mapping[int, str]

# The values offered for each digest setting (RFC 7143 section 13.1). The initiator chooses.
_DIGEST_OFFERS: Mapping[Digest, str] = {
    "off": NONE,
    "offered": f"{CRC32C},{NONE}",
    "required": CRC32C,
}


class Source(NamedTuple):
    """Where a login comes from."""

    address: str
    is_own_user: bool = False
    """Whether the client matches `me@localhost`."""


class Acl:
    """The rules of one target. The first match applies."""

    def __init__(self, target: TargetConfig) -> None:
        self._rules = RuleIndex(target.initiators)
        self._target = target

    def rule_for(
        self, name: str, address: Address | None, is_own_user: bool
    ) -> InitiatorRule | None:
        """Return the rule that allows an initiator, given its normalized name."""
        return self._rules.first(name, address, is_own_user=is_own_user)

    def lists_name(self, name: str) -> bool:
        return any(rule.name is not None for rule in self._rules.of_name(name))

    def lun_maps_of(self, name: str) -> list[Mapping[int, str]]:
        """Return the LUN maps of the rules that match a name, whatever their addresses."""
        return [self._target.luns_of(rule) for rule in self._rules.of_name(name)]

    def may_use(self, name: str, disk: str) -> bool:
        return any(disk in luns.values() for luns in self.lun_maps_of(name))


def parse_address(text: str) -> Address | None:
    """Parse a peer address, converting IPv4-mapped IPv6 addresses to IPv4."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address


class ConfiguredTargets:
    """All targets of a config, with their rules."""

    def __init__(self, config: Config) -> None:
        self._targets = dict(config.targets)
        self._acls = {name: Acl(target) for name, target in config.targets.items()}

    def get(self, target_name: str) -> TargetConfig | None:
        """Return the target with this name, ignoring case."""
        return self._targets.get(iscsi_names.normalise(target_name))

    def luns_for(self, target_name: str, initiator_name: str, source: Source) -> LunMap | None:
        """Return the initiator's LUN map, or None if the target is unknown, disabled or denied."""
        name = iscsi_names.normalise(target_name)
        rule = self.rule_for(name, initiator_name, source)
        if rule is None or not self._targets[name].enabled:
            return None
        return self._targets[name].luns_of(rule)

    def rule_for(
        self, target_name: str, initiator_name: str, source: Source
    ) -> InitiatorRule | None:
        """Return the rule that allows an initiator on a target, even on a disabled one."""
        acl = self._acls.get(iscsi_names.normalise(target_name))
        if acl is None:
            return None
        initiator = iscsi_names.normalise(initiator_name)
        return acl.rule_for(initiator, parse_address(source.address), source.is_own_user)

    def authentication(
        self, target_name: str, initiator_name: str, source: Source
    ) -> Authentication | None:
        """Return the CHAP settings of the initiator's rule, or else those of the target.

        Returns None if the target is unknown.
        """
        rule = self.rule_for(target_name, initiator_name, source)
        return rule if rule is not None and rule.chap else self.get(target_name)

    def visible_authentications(self, initiator_name: str, source: Source) -> list[Authentication]:
        """Return the initiator's CHAP settings at each visible target that requires CHAP."""
        visible = self.visible_targets(initiator_name, source)
        found = (self.authentication(name, initiator_name, source) for name in visible)
        return [
            authentication
            for authentication in found
            if authentication is not None and authentication.chap
        ]

    def may_use(self, initiator_name: str, disk: str) -> bool:
        """Return whether any rule gives the initiator access to the disk, from any address."""
        name = iscsi_names.normalise(initiator_name)
        return any(acl.may_use(name, disk) for acl in self._acls.values())

    def may_get(self, target_name: str, initiator_name: str, lun: int, disk: str) -> bool:
        """Return whether any rule gives the initiator the disk at this LUN, from any address."""
        acl = self._acls.get(target_name)
        lun_maps = acl.lun_maps_of(iscsi_names.normalise(initiator_name)) if acl else ()
        return any(luns.get(lun) == disk for luns in lun_maps)

    def lists_name(self, initiator_name: str) -> bool:
        """Return whether any rule matches the initiator by name, from any address."""
        name = iscsi_names.normalise(initiator_name)
        return any(acl.lists_name(name) for acl in self._acls.values())

    def visible_targets(self, initiator_name: str, source: Source) -> list[str]:
        """Return the enabled targets that allow the initiator, for discovery."""
        allowing = self.allowing_targets(initiator_name, source)
        return [name for name in allowing if self._targets[name].enabled]

    def allowing_targets(self, initiator_name: str, source: Source) -> list[str]:
        """Return the targets that allow the initiator, including disabled ones."""
        initiator = iscsi_names.normalise(initiator_name)
        address = parse_address(source.address)
        return [
            name
            for name, acl in self._acls.items()
            if acl.rule_for(initiator, address, source.is_own_user) is not None
        ]


def credentials(authentication: Authentication) -> tuple[Credentials, ...]:
    """Return the CHAP credentials that a login may use. Without CHAP, there are none.

    An entry whose secret is unavailable stays in the list, so that CHAP is still required.
    """
    mutual = authentication.mutual_chap
    why_mutual_unavailable = mutual.secret.why_unavailable if mutual else None
    return tuple(
        Credentials(
            name=chap.user,
            secret=chap.secret.reveal(),
            mutual_name=mutual.user if mutual else None,
            mutual_secret=mutual.secret.reveal() if mutual and mutual.secret.is_available else None,
            doubt=(doubt := chap.secret.likely_typo()) and f"{chap.secret.path} {doubt}",
            why_unavailable=chap.secret.why_unavailable,
            why_mutual_unavailable=why_mutual_unavailable,
        )
        for chap in authentication.chap
    )


def engine_limits(target: TargetConfig) -> EngineLimits:
    """Return the parameters that the target offers at login."""
    limits = target.limits
    return EngineLimits(
        header_digest=_DIGEST_OFFERS[target.header_digest],
        data_digest=_DIGEST_OFFERS[target.data_digest],
        initial_r2t=limits.initial_r2t,
        immediate_data=limits.immediate_data,
        max_recv_data_segment_length=limits.max_recv_data_segment_length,
        max_burst_length=limits.max_burst_length,
        # The default first burst may exceed a configured maximum, which would deny most logins.
        first_burst_length=min(limits.first_burst_length, limits.max_burst_length),
        max_outstanding_r2t=limits.max_outstanding_r2t,
        max_connections=target.connections_per_session,
    )
