"""Parse portals, `iscsi://` URLs and TargetAddress values."""

import re
from dataclasses import dataclass
from typing import Self
from urllib.parse import unquote, urlsplit

from ..iscsi.constants import ISCSI_PORT

SCHEME = "iscsi"
URL_FORM = f"{SCHEME}://HOST[:PORT]/TARGET[/LUN]"

_PORT_MAXIMUM = 65535
_LUN_MAXIMUM = 16383  # the limit of flat space addressing (SAM-6 clause 4.7.7.3)
_TARGET_NAME = re.compile(r"(?:iqn|eui|naa)\.[^\s/]+")
_HOST_AND_PORT = re.compile(r"(?:\[(?P<v6>[^\]]+)\]|(?P<host>[^:\[\]]+))(?::(?P<port>\d+))?")


@dataclass(frozen=True, slots=True)
class Portal:
    """A network portal: a host name or address (IPv6 without brackets) and a TCP port."""

    host: str
    port: int = ISCSI_PORT

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `HOST`, `HOST:PORT`, `[V6]` or `[V6]:PORT`. Raises ValueError."""
        match = _HOST_AND_PORT.fullmatch(text)
        if match is None:
            raise ValueError(
                f"{text!r} is not of the form HOST[:PORT]; enclose an IPv6 address in brackets"
            )
        port = int(match["port"] or ISCSI_PORT)
        if not 0 < port <= _PORT_MAXIMUM:
            raise ValueError(f"the port in {text!r} must be between 1 and {_PORT_MAXIMUM}")
        host = match["v6"] or match["host"]
        try:
            host.encode("idna")  # the resolver encodes host names this way
        except UnicodeError:
            raise ValueError(f"{host!r} is not a valid host name or address") from None
        return cls(host, port)


@dataclass(frozen=True, slots=True)
class TargetAddress:
    """A TargetAddress: a portal and its portal group tag (RFC 7143 section 13.8)."""

    portal: Portal
    group_tag: int | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `domainname[:port][,portal-group-tag]`. Raises ValueError."""
        address, comma, tag = text.partition(",")
        if comma and not (tag.isascii() and tag.isdigit()):
            raise ValueError(f"the portal group tag in {text!r} is not a number")
        return cls(Portal.parse(address), int(tag) if comma else None)


@dataclass(frozen=True, slots=True)
class TargetUrl:
    """A parsed `iscsi://` URL. `lun` is None if the URL has none."""

    portal: Portal
    target: str
    lun: int | None = None

    def __str__(self) -> str:
        lun = "" if self.lun is None else f"/{self.lun}"
        return f"{SCHEME}://{self.portal}/{self.target}{lun}"


def parse_url(url: str) -> TargetUrl:
    """Parse `iscsi://HOST[:PORT]/TARGET[/LUN]`. Raises ValueError.

    The URL must not contain credentials, because they would appear in shell histories and process
    lists. Use `read_chap_file` for CHAP secrets.
    """
    scheme, separator, _ = url.partition("://")
    if not separator or scheme.lower() != SCHEME:
        raise ValueError(f"{url.partition('@')[2] or url!r} is not of the form {URL_FORM}")
    parts = urlsplit(url)
    if "@" in parts.netloc:
        raise ValueError(f"the URL must not contain credentials; use {URL_FORM} and a CHAP file")
    if parts.query or parts.fragment:
        raise ValueError(f"the URL must not have a query or fragment; use {URL_FORM}")
    if not parts.netloc:
        raise ValueError(f"the host is missing; use {URL_FORM}")
    target, _, lun = unquote(parts.path).removeprefix("/").partition("/")
    if not _TARGET_NAME.fullmatch(target):
        raise ValueError(f"{target!r} is not a target name (iqn.*, eui.* or naa.*); use {URL_FORM}")
    return TargetUrl(Portal.parse(parts.netloc), target, _parse_lun(lun))


def _parse_lun(text: str) -> int | None:
    if not text:
        return None
    if not (text.isascii() and text.isdigit()) or int(text) > _LUN_MAXIMUM:
        raise ValueError(f"{text!r} is not a valid LUN; use a number from 0 to {_LUN_MAXIMUM}")
    return int(text)
