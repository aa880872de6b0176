"""Parses the stored configuration of ceph-iscsi, in all of its format versions.

The configuration is the JSON object `gateway.conf` in a pool. Its `version` identifies the format:

    up to 3    one target, with its name and addresses in `gateways` and its `clients` at top level
    4 to 7     `targets`; a client's user name and secret are a single string, `chap`
    8 to 10    the user name and secret have separate keys
    11         a target's disks have LUNs, and a target without an ACL can use CHAP

A secret may be encrypted with the gateways' key, in which case only they can read it.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ...util.os_errors import reason
from ...util.regular_file import open_regular
from ..load import ConfigError, config_error

NEWEST_VERSION = 11
MAX_BYTES = 16 << 20  # a few thousand clients take 2 MB
# The only backstore in upstream ceph-iscsi. SUSE also shipped a kernel backstore.
TCMU_RUNNER = "user:rbd"

# Distinguishes plain secrets (12 to 16 characters) from encrypted ones (172 or more).
_PASSWORD_MAX = 64

Key = tuple[str, ...]
# Takes a user name and a description of its use. Returns the CHAP secret, or None.
AskPassword = Callable[[str, str], str | None]


@dataclass(frozen=True, slots=True)
class Login:
    """One side's CHAP user name and secret."""

    user: str
    password: str = field(repr=False)
    is_encrypted: bool = False


@dataclass(frozen=True, slots=True)
class Logins:
    """The initiator's credentials, and the target's for mutual CHAP."""

    initiator: Login | None = None
    target: Login | None = None


@dataclass(frozen=True, slots=True)
class Image:
    """An RBD image. `wwn` is its serial number, which may be empty."""

    pool: str
    image: str
    wwn: str
    backstore: str

    def __str__(self) -> str:
        return f"{self.pool}/{self.image}"


@dataclass(frozen=True, slots=True)
class Client:
    """An initiator, and its disks by LUN."""

    name: str
    luns: Mapping[int, Image]
    logins: Logins


@dataclass(frozen=True, slots=True)
class Target:
    """A target. If it `is_open`, it has no ACL, and its own `luns` and `logins` apply to everyone.

    `controls` holds the settings that differ from ceph-iscsi's defaults.
    """

    name: str
    is_open: bool
    luns: Mapping[int, Image]
    logins: Logins
    clients: tuple[Client, ...]
    addresses: tuple[str, ...]
    controls: Mapping[str, object]

    @property
    def images(self) -> Iterator[Image]:
        """The images that any initiator can access, in LUN order and possibly repeated."""
        lun_maps = [self.luns] if self.is_open else [client.luns for client in self.clients]
        for luns in lun_maps:
            yield from (luns[lun] for lun in sorted(luns))


@dataclass(frozen=True, slots=True)
class Gateways:
    """The complete ceph-iscsi configuration."""

    version: int
    images: tuple[Image, ...]
    targets: tuple[Target, ...]
    discovery: Logins

    def with_passwords(self, ask: AskPassword) -> Gateways:
        """Return a copy with encrypted secrets replaced by those that `ask` provides."""

        def known(login: Login | None, owner: str) -> Login | None:
            if login is None or not login.is_encrypted:
                return login
            password = ask(login.user, owner)
            return Login(login.user, password) if password else login

        def all_known(logins: Logins, owner: str) -> Logins:
            return Logins(known(logins.initiator, owner), known(logins.target, f"{owner}, mutual"))

        targets = tuple(
            replace(
                target,
                logins=all_known(target.logins, target.name),
                clients=tuple(
                    replace(client, logins=all_known(client.logins, client.name))
                    for client in target.clients
                ),
            )
            for target in self.targets
        )
        return replace(self, targets=targets, discovery=all_known(self.discovery, "discovery"))


def read_gateways(path: Path) -> Gateways:
    """Read a file that `rados get` has written. Raises ConfigError."""
    try:
        with open_regular(path) as file:
            content = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise config_error(path, (), f"cannot be read: {reason(error)}") from error
    return parse_gateways(content, path)


def parse_gateways(content: bytes, source: Path) -> Gateways:
    """Parse the object's content. Raises ConfigError, with `source` as the file name."""
    if len(content) > MAX_BYTES:
        raise config_error(source, (), f"is larger than {MAX_BYTES >> 20} MiB; check the file name")
    if not content.strip():
        raise config_error(
            source,
            (),
            "is empty; look for gateway.conf in the pool that /etc/ceph/iscsi-gateway.cfg"
            " specifies",
        )
    try:
        document = json.loads(content)
    except (ValueError, RecursionError) as error:
        why = "nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise config_error(
            source, (), f"is not valid JSON ({why}); get it again: rados -p POOL get gateway.conf"
        ) from None
    return _gateways(_Table(document, (), source))


class _Table:
    """A JSON object with its key path, for error messages."""

    def __init__(self, content: object, key: Key, source: Path) -> None:
        if not isinstance(content, dict):
            raise config_error(source, key, "is not a JSON object; the file is damaged")
        self.content: dict[str, Any] = content
        self._key = key
        self.source = source

    def __contains__(self, key: str) -> bool:
        return key in self.content

    def wrong(self, key: str, message: str) -> ConfigError:
        return config_error(self.source, (*self._key, key), message)

    def get[T](self, key: str, kind: type[T], default: T | None = None) -> T:
        """Return a value. Raises ConfigError if its type is wrong, or it is required and absent."""
        value = self.content.get(key, default)
        if isinstance(value, kind) and not (kind is int and isinstance(value, bool)):
            return value
        problem = "is missing" if value is None else f"is not of type {kind.__name__}"
        raise self.wrong(key, f"{problem}; the file is damaged or not a ceph-iscsi configuration")

    def table(self, key: str) -> _Table:
        """Return a nested table, which is empty if the key is missing."""
        return _Table(self.content.get(key, {}), (*self._key, key), self.source)

    def tables(self) -> Iterator[tuple[str, _Table]]:
        """Yield the nested tables, skipping the timestamps that some versions store among them."""
        for key, value in self.content.items():
            if not isinstance(value, str | int | list):
                yield key, self.table(key)


def _gateways(document: _Table) -> Gateways:
    version = document.get("version", int)
    images = {
        key: Image(
            disk.get("pool", str),
            disk.get("image", str),
            disk.get("wwn", str, ""),
            disk.get("backstore", str, TCMU_RUNNER),
        )
        for key, disk in document.table("disks").tables()
    }
    return Gateways(
        version,
        tuple(images.values()),
        tuple(_target(name, target, images) for name, target in _targets(document)),
        _logins(document.table("discovery_auth")),
    )


def _targets(document: _Table) -> Iterator[tuple[str, _Table]]:
    if "targets" in document:
        yield from document.table("targets").tables()
        return
    gateways = document.table("gateways")
    if "iqn" in gateways:  # up to version 3, the name of the only target is in `gateways`
        parts = {key: document.content.get(key, {}) for key in ("clients", "controls")}
        ip_list = gateways.get("ip_list", list, [])
        target = _Table({**parts, "ip_list": ip_list}, (), document.source)
        yield gateways.get("iqn", str), target


def _target(name: str, target: _Table, images: Mapping[str, Image]) -> Target:
    clients = tuple(
        Client(client_name, _luns(client.table("luns"), images), _logins(client.table("auth")))
        for client_name, client in target.table("clients").tables()
    )
    return Target(
        name,
        not target.get("acl_enabled", bool, True),
        _own_luns(target, images),
        _logins(target.table("auth")),
        clients,
        tuple(str(address).strip("[]") for address in target.get("ip_list", list, [])),
        target.table("controls").content,
    )


def _own_luns(target: _Table, images: Mapping[str, Image]) -> Mapping[int, Image]:
    """Return the LUNs of a target without an ACL.

    Before format version 11, no LUNs were stored: the disks were numbered in alphabetical order.
    """
    disks = target.content.get("disks", {})
    if not isinstance(disks, list):
        return _luns(target.table("disks"), images)
    return {lun: _image(key, target, images) for lun, key in enumerate(sorted(map(str, disks)))}


def _luns(luns: _Table, images: Mapping[str, Image]) -> Mapping[int, Image]:
    found: dict[int, Image] = {}
    for key, entry in luns.tables():
        lun = entry.get("lun_id", int)
        if lun in found:
            raise luns.wrong(key, f"has the same LUN ({lun}) as {found[lun]}; the file is damaged")
        found[lun] = _image(key, luns, images)
    return found


def _image(key: str, table: _Table, images: Mapping[str, Image]) -> Image:
    if key not in images:
        raise table.wrong(key, "is not in `disks`; the file is damaged")
    return images[key]


def _logins(auth: _Table) -> Logins:
    return Logins(_login(auth, "", "chap"), _login(auth, "mutual_", "chap_mutual"))


def _login(auth: _Table, prefix: str, old_key: str) -> Login | None:
    if f"{prefix}username" in auth:
        user, password = auth.get(f"{prefix}username", str), auth.get(f"{prefix}password", str, "")
    else:  # up to version 7, one string holds "user/secret"
        user, _, password = auth.get(old_key, str, "").partition("/")
    if not user or not password:
        return None
    # The gateways' API can return decrypted secrets without changing this flag.
    may_be_encrypted = auth.get(f"{prefix}password_encryption_enabled", bool, True)
    is_encrypted = may_be_encrypted and len(password) > _PASSWORD_MAX
    return Login(user, password, is_encrypted)


def naa_of(wwn: str) -> str:
    """Return the WWN that LIO derives: the OpenFabrics OUI and 25 digits of the serial number."""
    digits = re.sub(r"[^0-9a-f]", "", wwn.lower())[:25]
    return f"naa.6001405{digits:0<25}"
