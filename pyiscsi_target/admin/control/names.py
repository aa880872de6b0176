"""Short forms of iSCSI names: how they are displayed, and how typed ones are expanded."""

import ipaddress
import re
import socket
import unicodedata
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from difflib import get_close_matches
from itertools import count
from pathlib import PurePath
from types import MappingProxyType
from typing import Any, Literal

from ...config.iscsi_names import PREFIXES, check_name, copied_names, normalise
from ...config.model import InitiatorRule
from ...config.values import User
from ...disks.dependents.config_detection import CONFIG_SUFFIXES
from ...storage.text_file import IMAGE_SUFFIXES
from .validation import check_initiator

OperatingSystem = Literal["windows", "linux", "esxi", "qemu"]

DEFAULT_AUTHORITY = "iqn.2026-11.lab.example"
WINDOWS_AUTHORITY = "iqn.1991-05.com.microsoft"
NO_ALIASES: Mapping[str, str] = MappingProxyType({})

_SYSTEMS: Mapping[str, OperatingSystem] = {
    WINDOWS_AUTHORITY: "windows",
    "iqn.1993-08.org.debian": "linux",
    "iqn.1994-05.com.redhat": "linux",
    "iqn.1996-04.de.suse": "linux",
    "iqn.1988-12.com.oracle": "linux",
    "iqn.2004-10.com.ubuntu": "linux",
    "iqn.2005-03.org.open-iscsi": "linux",
    "iqn.2016-04.com.open-iscsi": "linux",
    "iqn.1998-01.com.vmware": "esxi",
    "iqn.2008-11.org.linux-kvm": "qemu",
}
_RESCAN_COMMANDS: Mapping[OperatingSystem | None, str] = {
    "windows": "Update-HostStorageCache",
    "linux": "iscsiadm -m session --rescan",
    "esxi": "esxcli storage core adapter rescan --all",
}
# The random end of an initiator name, as iscsi-iname generates it.
_RANDOM = re.compile(r"([0-9a-f]+:)?[0-9a-f]{6,}")
_MAX_DERIVED = 64  # characters of an IQN that come from a descriptive name
_LABEL = "[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_DNS_NAME = re.compile(rf"(?:{_LABEL}\.)*(?=[a-z]){_LABEL}")
_NOT_HOST_NAMES = ("all", "any", "everyone", "everybody")
_OWN_HOST_NAMES = ("me", "localhost")
_NAME_AT_ADDRESS = (
    "would allow the name or the address; to require both, give `allow` the single argument"
    " 'NAME at ADDRESS', or edit the config"
)
_FILE_SUFFIXES = IMAGE_SUFFIXES | {".bak", ".cnf", ".ini", ".json", ".txt", ".yaml", ".yml"}
_ADDRESS_TYPO = re.compile(r"\d+\..*|.*\.\d+\.\d+\.[a-z]")  # a computer name is never a number
_IQN_TYPO = re.compile(r"[a-z]{2,4}[.-]?\d{4}-\d\d\..*")
_MICROSOFT_ID = re.compile(r"(iqn|dnsname|ipaddress|ipv6address|macaddress):(.*)", re.IGNORECASE)
_NOT_HOSTS = tuple(map(ipaddress.ip_network, ("0.0.0.0/8", "224.0.0.0/3")))


def operating_system(initiator: str) -> OperatingSystem | None:
    """Guess the operating system from the naming authority of a default IQN."""
    return _SYSTEMS.get(initiator.partition(":")[0])


def rescan_command(system: OperatingSystem | None) -> str | None:
    """Return the command that makes an initiator detect new and resized disks."""
    return _RESCAN_COMMANDS.get(system)


def short_names(names: Collection[str], aliases: Mapping[str, str] = NO_ALIASES) -> dict[str, str]:
    """Map each name to its shortest unique form: `node1` for `iqn.2026-11.example:node1.lab`.

    A randomly generated name is replaced by the initiator's alias, unless that is ambiguous:
    initiators choose their own aliases and must not be able to pose as one another.
    """
    short = {name: name for name in names}
    for shorten in (_suffix, _first_label):
        forms = {name: shorten(name) for name in names}
        uses = Counter(forms.values())
        short |= {name: form for name, form in forms.items() if form and uses[form] == 1}
    aliases = {name: alias for name, alias in aliases.items() if name in short}
    uses = Counter([*short.values(), *aliases.values()])
    return short | {
        name: alias
        for name, alias in aliases.items()
        if _RANDOM.fullmatch(short[name]) and uses[alias] == 1
    }


def expand_name(
    text: str, names: Collection[str], aliases: Mapping[str, str] = NO_ALIASES
) -> str | None:
    """Return the member of `names` that `text` is the full or short form of, or None.

    Raises ValueError if `text` is ambiguous.
    """
    text = normalise(text)
    if not text or text in names:
        return text or None
    for shorten in (_suffix, _first_label, lambda name: normalise(aliases.get(name, ""))):
        matches = sorted(name for name in names if shorten(name) == text)
        if len(matches) > 1:
            raise ValueError(f"is ambiguous; use one of the full names: {', '.join(matches)}")
        if matches:
            return matches[0]
    return None


def expand_initiator_in(status: Mapping[str, Any], text: str) -> str | None:
    """Like `expand_name`, for the initiators that a server's status report knows."""
    known = {*status["short_names"], *status["aliases"]}
    known -= {target["name"] for target in status["targets"]}
    return expand_name(text, known, status["aliases"])


class ShortNameClashes:
    """Finds the nodes whose short name `expand_name` would resolve to a different initiator.

    `node1` expands to a name that ends with `:node1`, even if the real node has since appeared as
    `node1.corp.example`, or under a naming authority other than the Windows one that was assumed.
    """

    def __init__(self, names: Collection[str]) -> None:
        self._by_label: dict[str, list[str]] = {}
        for name in sorted(names):
            self._by_label.setdefault(_first_label(name), []).append(name)

    def of(self, entry: str) -> list[str]:
        """Return the other names that the short form of an `initiators` entry also abbreviates."""
        name = entry.partition(" at ")[0]
        label = _suffix(name)
        if not label:
            return []
        others = [other for other in self._by_label.get(label, ()) if other != name]
        if operating_system(name) == "windows":
            return others
        return [other for other in others if _suffix(other) != label]


def parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    """Return the network or the single address that `text` specifies, or None."""
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None


def initiator_name(text: str) -> str:
    """Normalize what a user typed to refer to a known initiator. Raises ValueError if it is empty.

    The result may be a short name. It is not validated, because a denied initiator may have any
    name.
    """
    if not text.strip():
        raise ValueError("must not be empty")
    # Text that splits into several words, such as a port name with its commas, is kept whole.
    words = copied_names(text)
    name = words[0] if len(words) == 1 else text.strip()
    with suppress(ValueError):
        name = _from_microsoft_id(name) or name
    return normalise(name)


def expand_initiator(text: str, known: Collection[str] = ()) -> str:
    """Return the `initiators` entry for what a user typed. Raises ValueError.

    Accepts an iSCSI name, a pattern, an address, a network, the short form of a `known` name, the
    DNS name of a Windows node, or an initiator ID of Microsoft's iSCSI Target Server.
    """
    if (entry := _from_microsoft_id(text)) is not None:
        return entry
    name = normalise(text).removesuffix(".")
    if name.startswith(PREFIXES):
        return check_initiator(text)
    if name == User.OWN:  # no initiator's short name may stand in for it
        return name
    if (full := expand_name(name, known)) is not None:
        return full
    if name == "at":
        raise ValueError(_NAME_AT_ADDRESS)
    if name in _OWN_HOST_NAMES:
        raise ValueError(f"is not an initiator; to allow yourself, use {User.OWN}")
    if name in _NOT_HOST_NAMES:
        raise ValueError("is not an initiator; use its name or address, or '*' to allow everyone")
    if name.endswith(CONFIG_SUFFIXES):
        raise ValueError("is a config, not an initiator; specify it first, and put '*' in quotes")
    if PurePath(name).suffix in _FILE_SUFFIXES:
        raise ValueError("is a file name, not an initiator; to allow everyone, put '*' in quotes")
    if not _DNS_NAME.fullmatch(name):
        return _check_not_mask(check_initiator(text))
    if _is_config_typo(name):
        raise ValueError(f"looks like a misspelled config; if it is a host, use DNSName:{name}")
    if _IQN_TYPO.fullmatch(name):
        raise ValueError("is not a valid iSCSI name; use the form iqn.<yyyy-mm>.<domain>:<name>")
    return _windows_name(name)


def split_initiators(text: str) -> list[str]:
    """Split a pasted list of initiators. Raises ValueError.

    A space in an ID such as `DNSName:my node` must not allow a second computer called "node".
    """
    words = copied_names(text) or [text]
    # Lists show an entry that requires both a name and an address as "NAME at ADDRESS".
    if "at" in words[1:-1]:
        raise ValueError(_NAME_AT_ADDRESS)
    if _MICROSOFT_ID.fullmatch(words[0]) and not all(map(_MICROSOFT_ID.fullmatch, words)):
        raise ValueError("is not a single initiator ID; remove the spaces and commas")
    return words


def microsoft_id(rule: InitiatorRule) -> str:
    """Return an `initiators` entry as an initiator ID of Microsoft's iSCSI Target Server."""
    if rule.name is not None or rule.address is None:
        return f"IQN:{rule}"
    is_ipv6 = rule.network is not None and rule.network.version == 6
    return f"{'IPv6Address' if is_ipv6 else 'IPAddress'}:{rule}"


def _from_microsoft_id(text: str) -> str | None:
    """Return the entry for an ID such as `IQN:iqn...`, or None if `text` is not one."""
    if (match := _MICROSOFT_ID.fullmatch(text)) is None:
        return None
    kind, value = match[1].lower(), match[2]
    if kind == "macaddress":
        raise ValueError("is not supported; use the initiator's IQN, DNS name or IP address")
    if kind == "dnsname":
        return _windows_name(normalise(value).removesuffix("."))
    if kind == "iqn":
        if value != "*" and not normalise(value).startswith(PREFIXES):
            raise ValueError(f"has no iSCSI name after {match[1]}:")
        return check_initiator(value)
    if value.lower() == User.OWN:  # as `microsoft_id` returns it
        return User.OWN.value
    if parse_network(value) is None:
        raise ValueError(f"has no IP address after {match[1]}:")
    return _check_not_mask(check_initiator(value))


def _windows_name(host: str) -> str:
    """Return the default IQN of the Windows computer with this DNS name. Raises ValueError."""
    if _ADDRESS_TYPO.fullmatch(host):
        raise ValueError("is not a valid IP address or DNS name; write a network as 192.0.2.0/24")
    if not _DNS_NAME.fullmatch(host):
        raise ValueError("is not a valid DNS name")
    return check_initiator(f"{WINDOWS_AUTHORITY}:{host}")


def _is_config_typo(name: str) -> bool:
    """Return whether a DNS name ends in something like `.toml`, such as `.tml` or `.tmol`."""
    label = name.rpartition(".")[2]
    if label.endswith("toml"):
        return True
    is_close = sorted(label) == sorted("toml") or get_close_matches(label, ["toml"], cutoff=0.8)
    return "." in name and bool(is_close)


def _check_not_mask(entry: str) -> str:
    """Reject a subnet or wildcard mask, which no initiator has as its address."""
    try:
        address = ipaddress.ip_address(entry)
    except ValueError:
        return entry
    if any(address in network for network in _NOT_HOSTS):
        raise ValueError("is not a host address; write a network as 192.0.2.0/24, without a mask")
    return entry


def new_target_name(text: str, existing: Collection[str], *, like_microsoft: bool = False) -> str:
    """Return the iSCSI name for a new target, expanding any other name to an IQN.

    The IQN shares the naming authority of the `existing` targets. The first target gets one that
    includes the server's host name, so that two servers can each have a target "sql". With
    `like_microsoft`, it is the IQN that Microsoft's iSCSI Target Server assigns. Raises ValueError.
    """
    name = normalise(text)
    if (name.startswith(PREFIXES) or ":" in name) and not like_microsoft:
        return check_name(name)
    host = re.sub("[^a-z0-9-]+", "-", socket.gethostname().partition(".")[0].lower()).strip("-")
    authorities = (
        existing_name.partition(":")[0]
        for existing_name in existing
        if existing_name.startswith("iqn.")
    )
    authority, form = next(authorities, f"{DEFAULT_AUTHORITY}.{host or 'server'}"), "{}"
    if like_microsoft:
        authority, form = WINDOWS_AUTHORITY, f"{host or 'server'}-{{}}-target"
    if re.fullmatch(r"[a-z0-9][a-z0-9.-]*", name):
        return check_name(f"{authority}:{form.format(name)}")
    if not (text.isprintable() and any(map(str.isalnum, text))):
        raise ValueError("is not a valid target name; use a name such as sql, or an IQN")
    letters = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode()
    stem = re.sub("[^a-z0-9.]+", "-", letters)[:_MAX_DERIVED].strip("-.") or "target"
    taken = set(map(_suffix, existing))
    suffixes = (form.format(stem if number == 1 else f"{stem}-{number}") for number in count(1))
    return check_name(f"{authority}:{next(suffix for suffix in suffixes if suffix not in taken)}")


def display_name(target: str, alias: str | None) -> str:
    """Return the name by which administrators know a target: its alias, or the end of its IQN."""
    return alias or _suffix(target) or target


def _suffix(name: str) -> str:
    return name.partition(":")[2]


def _first_label(name: str) -> str:
    return _suffix(name).partition(".")[0]
