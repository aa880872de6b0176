"""The keys of a [targets.NAME] table, and of its access rules. See `model` for the conventions."""

import ipaddress
import re
from collections.abc import Mapping
from typing import Annotated, Any, Self

from pydantic import (
    Field,
    field_validator,
    model_validator,
)

from .. import iscsi_names
from ..values import Network, User, parse_network
from .authentication import Authentication, ChapList, MutualChap
from .display import Display, Group
from .fields import (
    AddressRule,
    Digest,
    LunMap,
    MaxIops,
    MaxThroughput,
    Restored,
)
from .target_limits import TargetLimits


class InitiatorRule(Authentication):
    """An entry of `initiators`: the initiators that it allows, and the LUNs that they see.

    In the file, a string is shorthand for a rule with only a name or an address.
    """

    name: Restored[str | None] = Field(
        default=None,
        min_length=1,
        description="An initiator name, or a pattern with `*`, `?` and `[...]`.",
    )
    address: Restored[AddressRule | None] = Field(
        default=None,
        description="Address or network that the initiator connects from. `me@localhost` stands for"
        " the server's user and root, on the server itself.",
    )
    luns: Restored[LunMap | None] = Field(
        default=None,
        description="The LUN map for these initiators. Default: the target's `luns`.",
    )
    chap: Restored[ChapList] = Field(
        default=(),
        description="The CHAP user name and secret for these initiators. Default: the target's"
        " `chap`.",
    )
    mutual_chap: Restored[MutualChap] = Field(
        default=None,
        description="The user name and secret with which the target authenticates itself to these"
        " initiators. Requires `chap` in the same entry.",
    )
    max_iops: Restored[MaxIops] = None
    max_throughput: Restored[MaxThroughput] = None

    @model_validator(mode="before")
    @classmethod
    def _from_text(cls, value: Any) -> Any:
        if not isinstance(value, str):
            return value
        copied = iscsi_names.copied_names(value)
        if len(copied) > 1 and not is_pattern(value):
            raise ValueError("contains several names; quote each one separately")
        value = copied[0] if copied else value
        if value[:4].lower() in iscsi_names.PREFIXES:
            return {"name": value}
        if value.lower() == User.OWN:
            return {"address": value}
        if is_pattern(value):
            return {"address" if _is_network(value) else "name": value}
        try:
            ipaddress.ip_network(value, strict=False)
        except ValueError:
            raise ValueError(
                "is neither an initiator name, a pattern nor an address; "
                f"write {iscsi_names.EXAMPLE_IQN!r}, 'iqn.*', '*' or '192.0.2.0/24'"
            ) from None
        return {"address": value}

    @field_validator("name")
    @classmethod
    def _normal_name(cls, name: str | None) -> str | None:
        if name is not None and len(copied := iscsi_names.copied_names(name)) == 1:
            name = copied[0]
        if name is None or is_pattern(name):
            return name and _check_pattern(iscsi_names.normalise(name))
        return iscsi_names.check_form(name)

    @classmethod
    def from_str(cls, text: str) -> Self:
        """Return a rule without settings from its `str`. Raises ValueError."""
        name, _, address = text.partition(" at ")
        return cls.model_validate({"name": name, "address": address} if address else text)

    @property
    def has_exact_name(self) -> bool:
        return self.name is not None and not is_pattern(self.name)

    @property
    def network(self) -> Network | None:
        """The `address`, unless that is `me@localhost`."""
        return None if self.address is User.OWN else self.address

    @property
    def has_exact_address(self) -> bool:
        return self.network is not None and self.network.num_addresses == 1

    @property
    def is_node(self) -> bool:
        """Whether the rule selects one host, as opposed to a network or a pattern."""
        return self.has_exact_name or self.has_exact_address

    @property
    def has_rate_limit(self) -> bool:
        return self.max_iops is not None or self.max_throughput is not None

    @model_validator(mode="after")
    def _not_empty(self) -> Self:
        if self.name is None and self.address is None:
            raise ValueError("needs a `name` or an `address`")
        return self

    def __str__(self) -> str:
        address = str(self.address or "")
        if self.network is not None and self.has_exact_address:
            address = str(self.network.network_address)
        return " at ".join(part for part in (self.name, address) if part)


def is_pattern(name: str) -> bool:
    """Return whether the name has shell-style wildcards, which no valid iSCSI name contains."""
    return any(wildcard in name for wildcard in "*?[")


def _is_rule(text: str) -> bool:
    """Return whether the text is a valid entry of `initiators`."""
    try:
        InitiatorRule.model_validate(text)
    except ValueError:
        return False
    return True


def _is_network(text: str) -> bool:
    """Return whether the text is an address or a network, such as `[::1]`, not a pattern."""
    try:
        parse_network(text)
    except ValueError:
        return False
    return True


def _check_pattern(pattern: str) -> str:
    literal = next(i for i, character in enumerate(pattern) if character in "*?[")
    if not any(prefix[:literal] == pattern[:literal][:4] for prefix in iscsi_names.PREFIXES):
        raise ValueError(
            "matches no iSCSI name, because they all begin with iqn., eui. or naa.; "
            "use a pattern like 'iqn.1991-05.com.microsoft:*'"
        )
    # No iSCSI name has a dot right after the colon, so a final `:.*` was meant as a regular
    # expression. Convert it to a glob.
    return re.sub(r":\.\*$", ":*", pattern)


class TargetConfig(Authentication):
    """[targets."NAME"]: its disks, and which initiators may use them."""

    enabled: Restored[bool] = Field(
        default=True,
        description="`false` takes the target offline: its sessions are closed, logins are denied"
        " and discovery omits it. Its settings, disks and reservations are kept.",
    )
    luns: Restored[LunMap] = Field(
        default={},
        description="Maps LUNs (0 to 16383) to disk names. Some initiators require LUN 0, and"
        " Windows does not see LUNs above 255.",
    )
    initiators: Restored[tuple[InitiatorRule, ...]] = Field(
        default=(),
        description="The allowed initiators; all others are denied. The first match applies.",
    )
    alias: Annotated[
        Restored[str | None], Display("Alias", Group.GENERAL, "A descriptive name.")
    ] = Field(
        default=None,
        min_length=1,
        max_length=255,
        description="A descriptive name, which some initiators display. Commands accept it instead"
        " of the IQN.",
    )
    description: Annotated[
        Restored[str | None], Display("Description", Group.GENERAL, "A note for administrators.")
    ] = Field(default=None, description="A note for administrators. Initiators do not see it.")
    header_digest: Annotated[
        Restored[Digest],
        Display("Header digest", Group.TRANSFERS, "Protect headers with a checksum."),
    ] = Field(
        default="offered",
        description="CRC32C of headers: `off`, `offered` (the initiator decides) or `required`.",
    )
    data_digest: Annotated[
        Restored[Digest], Display("Data digest", Group.TRANSFERS, "Protect data with a checksum.")
    ] = Field(default="offered", description="CRC32C of data: `off`, `offered` or `required`.")
    connections_per_session: Annotated[
        Restored[int],
        Display("Connections per session", Group.SESSIONS, "More than one enables MC/S."),
    ] = Field(
        default=1,
        ge=1,
        le=4,  # each connection may exceed the memory budget by one command
        description="Maximum number of TCP connections in a session (MC/S). More connections add"
        " bandwidth, but no redundancy, because the session ends if one is lost.",
    )
    limits: Restored[TargetLimits] = Field(
        default=TargetLimits(), description="Negotiated session parameters and session limits."
    )

    @field_validator("initiators", mode="before")
    @classmethod
    def _one_each(cls, rules: Any) -> Any:
        """Split a string that contains several patterns into separate rules."""
        if not isinstance(rules, tuple):
            return rules
        separate: list[Any] = []
        for rule in rules:
            is_text = isinstance(rule, str) and is_pattern(rule)
            names = iscsi_names.copied_names(rule) if is_text else []
            separate += names if len(names) > 1 and all(map(_is_rule, names)) else [rule]
        return tuple(separate)

    @field_validator("alias")
    @classmethod
    def _one_line(cls, alias: str | None) -> str | None:
        if alias is not None and any(letter < " " for letter in alias):
            raise ValueError("contains a control character; remove it")  # NUL ends a login key
        return alias

    def luns_of(self, rule: InitiatorRule) -> Mapping[int, str]:
        """Return the LUN map (LUN to disk name) that a rule of this target grants."""
        return self.luns if rule.luns is None else rule.luns

    @property
    def lists_own_user(self) -> bool:
        """Whether the target has an entry for `me@localhost`."""
        return any(rule.address is User.OWN for rule in self.initiators)

    @property
    def all_luns(self) -> list[tuple[int, str]]:
        """All (LUN, disk) pairs, including those in per-initiator maps."""
        maps = [self.luns, *(rule.luns for rule in self.initiators if rule.luns)]
        return sorted({pair for luns in maps for pair in luns.items()})

    @property
    def disks(self) -> frozenset[str]:
        """The names of all disks that the target maps, including in per-initiator maps."""
        return frozenset(disk for _, disk in self.all_luns)
