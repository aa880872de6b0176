"""Evaluates and builds Windows security descriptors in SDDL form (MS-DTYP 2.5.1). Does no I/O."""

import hashlib
import re
import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import IntFlag
from typing import Self


class Access(IntFlag):
    """File access rights (winnt.h)."""

    READ_DATA = 0x1
    WRITE_DATA = 0x2  # on a directory: create a file
    APPEND_DATA = 0x4  # on a directory: create a subdirectory
    DELETE_CHILD = 0x40
    DELETE = 0x10000
    WRITE_DAC = 0x40000
    WRITE_OWNER = 0x80000
    READ_AND_EXECUTE = 0x1200A9
    CREATE = READ_AND_EXECUTE | WRITE_DATA | APPEND_DATA
    """List a directory and add to it, but change nothing that is already there."""
    MODIFY = 0x1301BF
    ALL = 0x1F01FF


# With any of these rights on a directory, an account can replace whatever is below it.
REPLACE = Access.DELETE_CHILD | Access.DELETE | Access.WRITE_DAC | Access.WRITE_OWNER
WRITE = REPLACE | Access.WRITE_DATA | Access.APPEND_DATA

_GENERIC = {0x10000000: Access.ALL, 0x40000000: 0x120116, 0x80000000: 0x120089}
# fmt: off
_RIGHTS = {
    "GA": 0x10000000, "GX": 0x20000000, "GW": 0x40000000, "GR": 0x80000000,
    "FA": 0x1F01FF, "FR": 0x120089, "FW": 0x120116, "FX": 0x1200A0,
    "SD": 0x10000, "RC": 0x20000, "WD": 0x40000, "WO": 0x80000,
    "CC": 0x1, "DC": 0x2, "LC": 0x4, "SW": 0x8, "RP": 0x10, "WP": 0x20, "DT": 0x40, "LO": 0x80,
    "CR": 0x100,
}
# fmt: on
_SERVICE = re.compile(r"S-1-5-80(-\d+){5}")
# Matches the SID of a local, domain or Entra ID user. Guest and groups such as Domain Users have
# relative IDs below 1000, and do not match.
_ACCOUNT = re.compile(r"LA|S-1-5-21(-\d+){3}-(500|\d{4,})|S-1-12-1(-\d+){4}")
_NAMES = {"AU": "Authenticated Users", "BU": "Users", "IU": "INTERACTIVE", "WD": "Everyone"}
GROUPS_OF_A_SERVICE = ("AU", "BU", "SU", "WD")


def service_sid(name: str) -> str:
    r"""Return the SID of `NT SERVICE\name`, which Windows derives from the name alone."""
    digest = hashlib.sha1(name.upper().encode("utf-16-le"), usedforsecurity=False).digest()
    return "S-1-5-80-" + "-".join(map(str, struct.unpack("<5I", digest)))


# SYSTEM; the built-in, domain and enterprise administrators; and the placeholders for the owner.
_PRIVILEGED = {"SY", "BA", "LA", "DA", "EA", "CO", "OW", service_sid("TrustedInstaller")}


@dataclass(frozen=True, slots=True)
class Descriptor:
    """The owner of a file, and the rights that its DACL grants on the file itself.

    Deny entries are ignored, so `writers` may list too many accounts but never too few.
    """

    owner: str
    rights: dict[str, int]  # by SID, or by its two-letter SDDL alias
    inheritable: dict[str, int]  # the rights that new subdirectories get
    is_protected: bool  # the DACL inherits nothing from the parent
    has_own_entries: bool  # the DACL has entries that are not inherited

    @classmethod
    def parse(cls, sddl: str) -> Self:
        owner = re.match(r"O:(S-[\d-]+|\w\w)", sddl)
        rights: dict[str, int] = {}
        inheritable: dict[str, int] = {}
        # Without a DACL, as on FAT, everyone has full access.
        if "D:" not in sddl or "NO_ACCESS_CONTROL" in sddl:
            rights["WD"] = Access.ALL
        for flags, mask, sid in re.findall(r"\(X?A;(\w*);(\w*);[^;]*;[^;]*;([\w-]+)", sddl):
            if "IO" not in _pairs(flags):  # inherit-only entries apply to children
                rights[sid] = rights.get(sid, 0) | _mask(mask)
            if "CI" in _pairs(flags):
                inheritable[sid] = inheritable.get(sid, 0) | _mask(mask)
        is_protected = re.search(r"D:[AIR]*P", sddl) is not None
        is_own = any("ID" not in _pairs(flags) for flags in re.findall(r"\(\w+;(\w*);", sddl))
        return cls(owner[1] if owner else "WD", rights, inheritable, is_protected, is_own)

    def allows(self, access: Access, sids: Collection[str]) -> bool:
        """Return whether the entries of these accounts and groups add up to all of `access`."""
        granted = 0
        for sid in sids:
            granted |= self.rights.get(sid, 0)
        return (granted & access) == access

    @property
    def is_private(self) -> bool:
        """Whether the DACL was made by `private_sddl`, or by Python's `mkdir(0o700)`."""
        return self.is_protected and self.inheritable.get("OW") == Access.ALL

    def writers(self, access: Access, trusted: Collection[str]) -> list[str]:
        """Return the accounts with any of `access`, except privileged and `trusted` ones.

        The file's owner always counts as having the access.
        """
        sids = {self.owner, *(sid for sid, mask in self.rights.items() if mask & access)}
        return sorted(_NAMES.get(sid, sid) for sid in sids - _PRIVILEGED - {*trusted})

    @property
    def services(self) -> dict[str, int]:
        """The rights of service accounts, by SID."""
        return {sid: mask for sid, mask in self.rights.items() if _SERVICE.fullmatch(sid)}

    @property
    def is_readable_by_services(self) -> bool:
        return any(self.rights.get(sid, 0) & Access.READ_DATA for sid in GROUPS_OF_A_SERVICE)


def private_sddl(
    parent: Descriptor, user: str, *, is_elevated: bool, computer: str | None = None
) -> str:
    """Return the DACL for a private directory that `user` creates in `parent`.

    Besides the administrators, it allows the services that have access to `parent`, and the owner
    of `parent`, who runs the server if it is not a service. An elevated user's own account is added
    only if `parent` has it too, because that account's other programs are not elevated. On a
    network share, a service acts as the account of its `computer`.
    """
    rights = {sid: mask for sid, mask in parent.inheritable.items() if _SERVICE.fullmatch(sid)}
    if computer is not None:
        rights[computer] = Access.MODIFY
    if _ACCOUNT.fullmatch(parent.owner):
        rights[parent.owner] = Access.ALL
    if not is_elevated:
        rights[user] = Access.ALL
    elif user in parent.inheritable:
        rights[user] = parent.inheritable[user]
    return protected_sddl({"OW": Access.ALL, **rights})


def protected_sddl(rights: Mapping[str, int]) -> str:
    """Return a directory's DACL that allows only SYSTEM, the administrators and these accounts."""
    allowed = {"SY": Access.ALL, "BA": Access.ALL, **rights}
    return "D:P" + "".join(f"(A;OICI;{mask:#x};;;{sid})" for sid, mask in allowed.items())


def _pairs(text: str) -> list[str]:
    return re.findall("..", text)


def _mask(text: str) -> int:
    mask = 0
    if text.startswith("0x"):
        mask = int(text, 16)
    else:
        for pair in _pairs(text):
            mask |= _right(pair)
    for generic, specific in _GENERIC.items():
        if mask & generic:
            mask |= specific
    return mask


def _right(code: str) -> int:
    return _RIGHTS.get(code, Access.ALL)  # assume the worst of an unknown right
