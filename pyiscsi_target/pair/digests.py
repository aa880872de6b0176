"""Compares the configs of two gateways by digest, and finds the key in which they differ.

The disk behind each LUN must be the same, or an initiator could write to the wrong disk after a
takeover. Other differences are harmless, such as a disk that only one gateway knows so far, or an
ACL that was edited on one of them.

File paths may differ between machines and are left out. Only keys that are present in the file
count, so that two versions can work together.

CHAP secrets must also match, but nothing that leaves a machine may help to guess them. Their
digests are keyed with a random value that is stored only in the cluster, and are truncated: even
with the key, an attacker learns only 16 bits about a secret, however many targets use it.
"""

import hashlib
import hmac
import json
import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network
from itertools import chain
from pathlib import Path
from typing import Any, Self

from ..config.model import Config
from ..config.values import Endpoint, Secret

_DIGITS = 16
_PASSWORD_DIGITS = 4  # hex digits of a secret's digest, so one change in 65,536 goes undetected
_KEY_BYTES = 32
_IDENTITY = {"vendor", "product", "serial", "naa", "eui64", "t10_id"}
_OF_DISKS = {"path", "block_size", "luns", "portals", *_IDENTITY}
# These keys are not compared, because `disk resize` edits only one gateway's config.
_LEFT_OUT = {"size_bytes", "kind", "data_pool"}


@dataclass(frozen=True, slots=True)
class Difference:
    """A key in which two configs differ."""

    key: str
    is_harmful: bool  # a LUN could map to a different disk


@dataclass(frozen=True, slots=True)
class Digests:
    """The digests of a config's values, by dotted key."""

    disks: dict[str, str]  # keys that determine the disk behind a LUN
    others: dict[str, str]
    passwords: dict[str, str] | None = None  # CHAP secrets; None until the HMAC key is known

    @classmethod
    def of(cls, config: Config, key: str | None = None) -> Self:
        """Compute the digests of a config. `key` is the `random_key` that both gateways share."""
        digests: tuple[dict[str, str], dict[str, str]] = {}, {}
        for name in ("disks", "targets", "gateways", "backup_jobs"):
            for dotted, value, is_of_disks in _values(name, getattr(config, name), False):
                if not isinstance(value, Secret):
                    digests[not is_of_disks][dotted] = _digest(value)
        # Paths are left out of the digests, so add each job's name. Otherwise, a job that sets only
        # its destination would not be compared.
        for name in config.backup_jobs:
            digests[1][f"backup_jobs.{name}"] = _digest(name)
        return cls(*digests, None if key is None else _of_passwords(config, key))

    @property
    def sum(self) -> str:
        """One digest of everything except CHAP secrets. It is stable across versions."""
        return _digest({"disks": self.disks, "others": self.others})

    @property
    def sum_of_passwords(self) -> str:
        return _digest(self.passwords)

    def difference(self, other: Self) -> Difference | None:
        """Return the first key in which two configs differ, preferring one that affects a LUN."""
        found = [
            Difference(key, self._is_harmful(key, other))
            for key in sorted({*self.disks, *other.disks})
            if self.disks.get(key) != other.disks.get(key)
        ]
        passwords = self.passwords, other.passwords
        for own, theirs in (self.others, other.others), passwords:
            if own is None or theirs is None:
                continue
            found += [
                Difference(key, is_harmful=False)
                for key in sorted({*own, *theirs})
                if own.get(key) != theirs.get(key)
            ]
        return min(found, key=lambda difference: not difference.is_harmful, default=None)

    def _is_harmful(self, key: str, other: Self) -> bool:
        """Return whether a difference in `key` could map a LUN to a different disk.

        That is so if both configs define the key, or its disk. A disk that one config lacks is
        harmless.
        """
        disk = f"{key.rpartition('.')[0]}.path"
        return any(name in self.disks and name in other.disks for name in (key, disk))


def random_key() -> str:
    """Generate an HMAC key for the digests of CHAP secrets."""
    return secrets.token_hex(_KEY_BYTES)


def _of_passwords(config: Config, key: str) -> dict[str, str]:
    """Return the digest of each CHAP secret, under the config key that specifies its file."""
    digests = {}
    tables = ("targets", config.targets), ("server.discovery", config.server.discovery)
    for dotted, value, _ in chain(*(_values(name, table, False) for name, table in tables)):
        # The digest is not salted with the config key, because each use of the same secret would
        # then leak more bits of it.
        if isinstance(value, Secret):
            digest = hmac.digest(bytes.fromhex(key), value.reveal(), "sha256")
            digests[f"{dotted}_file"] = digest.hex()[:_PASSWORD_DIGITS]
    return digests


def _digest(value: Any) -> str:
    text = json.dumps(value, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:_DIGITS]


def _values(dotted: str, value: Any, is_of_disks: bool) -> Iterator[tuple[str, Any, bool]]:
    """Yield (dotted key, value, whether it determines a LUN's disk) for each nested value."""
    if (names := getattr(value, "model_fields_set", None)) is not None:
        for name in names - _LEFT_OUT:
            below = is_of_disks or name in _OF_DISKS
            yield from _values(f"{dotted}.{name}", getattr(value, name), below)
    elif isinstance(value, dict):
        for name, nested in value.items():
            yield from _values(f"{dotted}.{name}", nested, is_of_disks)
    elif isinstance(value, tuple) and any(
        hasattr(element, "model_fields_set") for element in value
    ):
        for index, element in enumerate(value):
            yield from _values(f"{dotted}[{index}]", element, is_of_disks)
    elif not isinstance(value, Path):
        yield dotted, _plain(value), is_of_disks


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_plain(element) for element in value]
    return str(value) if isinstance(value, Endpoint | IPv4Network | IPv6Network) else value
