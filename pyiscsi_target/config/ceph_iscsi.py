"""Read the stored configuration of ceph-iscsi, in all its versions.

It is the object `gateway.conf` in a pool, as JSON. Its `version` counts changes of the format:

    up to 3    one target: its name and addresses are in `gateways`, its `clients` beside that
    4 to 7     `targets`; the name and password of a client are one text, `chap`
    8 to 10    they have keys of their own
    11         the disks of a target have LUNs, and an open target can have a password

A password may be encrypted with a key of the gateways. Then only they can read it.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from ..util.os_errors import reason
from ..util.regular_file import open_regular
from .load import ConfigError, config_error

NEWEST_VERSION = 11
MAX_BYTES = 16 << 20  # some thousand clients need 2 MB
# tcmu-runner, which shows the images of this kind to hosts, is the only one that ceph-iscsi has.
# SUSE had a kernel module besides.
TCMU_RUNNER = "user:rbd"

# ceph-iscsi accepts passwords of 12 to 16 characters. Encrypted ones have 172 or more.
_PASSWORD_MAX = 64

Key = tuple[str, ...]
T = TypeVar("T")
# Returns the password of a user, or None. The second argument says what it is for.
AskPassword = Callable[[str, str], str | None]


@dataclass(frozen=True, slots=True)
class Login:
    """The CHAP name and password of one side."""

    user: str
    password: str = field(repr=False)
    is_encrypted: bool = False


@dataclass(frozen=True, slots=True)
class Logins:
    """How an initiator logs in, and how the target answers if it asks for mutual CHAP."""

    initiator: Login | None = None
    target: Login | None = None


@dataclass(frozen=True, slots=True)
class Image:
    """A disk. `wwn` is its serial number; empty: it has none."""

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
    """A target. If it `is_open`, everybody may use it, with its own `luns` and `logins`.

    `controls` are settings that differ from those of ceph-iscsi.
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
        """The disks that somebody can use, in the order of their LUNs. May repeat them."""
        for luns in [self.luns] if self.is_open else [client.luns for client in self.clients]:
            yield from (luns[lun] for lun in sorted(luns))


@dataclass(frozen=True, slots=True)
class Gateways:
    """The whole configuration."""

    version: int
    images: tuple[Image, ...]
    targets: tuple[Target, ...]
    discovery: Logins

    def with_passwords(self, ask: AskPassword) -> "Gateways":
        """The same with the passwords that `ask` knows, in place of encrypted ones."""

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
    """Read the content of the object. Raises ConfigError, with `source` as the name of the file."""
    if len(content) > MAX_BYTES:
        raise config_error(source, (), f"has more than {MAX_BYTES >> 20} MiB; it is something else")
    if not content.strip():
        raise config_error(
            source,
            (),
            "is empty, so nothing was configured there; look for gateway.conf in the pool that"
            " /etc/ceph/iscsi-gateway.cfg names",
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
    """A table of the document, which knows its place for messages."""

    def __init__(self, content: object, key: Key, source: Path) -> None:
        if not isinstance(content, dict):
            raise config_error(
                source, key, "is not a table, as ceph-iscsi writes it; the file is damaged"
            )
        self.content: dict[str, Any] = content
        self._key = key
        self.source = source

    def __contains__(self, key: str) -> bool:
        return key in self.content

    def wrong(self, key: str, message: str) -> ConfigError:
        return config_error(self.source, (*self._key, key), message)

    def get(self, key: str, kind: type[T], default: T | None = None) -> T:
        """Raises ConfigError if the value is of another kind, or missing without a `default`."""
        value = self.content.get(key, default)
        if isinstance(value, kind) and not (kind is int and isinstance(value, bool)):
            return value
        problem = "is missing" if value is None else f"is not of the type {kind.__name__}"
        raise self.wrong(key, f"{problem}; the file is damaged, or no configuration of ceph-iscsi")

    def table(self, key: str) -> "_Table":
        """The table of this name, which may be missing."""
        return _Table(self.content.get(key, {}), (*self._key, key), self.source)

    def tables(self) -> Iterator[tuple[str, "_Table"]]:
        """All tables in it. Some versions have a time stamp beside them."""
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
    if "iqn" in gateways:  # up to version 3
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
    """The LUNs of an open target. Before version 11, they were in alphabetical order."""
    disks = target.content.get("disks", {})
    if not isinstance(disks, list):
        return _luns(target.table("disks"), images)
    return {lun: _image(key, target, images) for lun, key in enumerate(sorted(map(str, disks)))}


def _luns(luns: _Table, images: Mapping[str, Image]) -> Mapping[int, Image]:
    found: dict[int, Image] = {}
    for key, entry in luns.tables():
        lun = entry.get("lun_id", int)
        if lun in found:
            raise luns.wrong(key, f"has the LUN {lun}, as {found[lun]} has; the file is damaged")
        found[lun] = _image(key, luns, images)
    return found


def _image(key: str, place: _Table, images: Mapping[str, Image]) -> Image:
    if key not in images:
        raise place.wrong(key, "is not in `disks`; the file is damaged")
    return images[key]


def _logins(auth: _Table) -> Logins:
    return Logins(_login(auth, "", "chap"), _login(auth, "mutual_", "chap_mutual"))


def _login(auth: _Table, prefix: str, old_key: str) -> Login | None:
    if f"{prefix}username" in auth:
        user, password = auth.get(f"{prefix}username", str), auth.get(f"{prefix}password", str, "")
    else:  # up to version 7
        user, _, password = auth.get(old_key, str, "").partition("/")
    if not user or not password:
        return None
    # The API of the gateways can decrypt passwords, and leaves this key as it is.
    may_be_encrypted = auth.get(f"{prefix}password_encryption_enabled", bool, True)
    is_encrypted = may_be_encrypted and len(password) > _PASSWORD_MAX
    return Login(user, password, is_encrypted)


def naa_of(wwn: str) -> str:
    """The NAA name that hosts see: OpenFabrics' identifier and 25 digits of the serial number."""
    digits = re.sub(r"[^0-9a-f]", "", wwn.lower())[:25]
    return f"naa.6001405{digits:0<25}"
