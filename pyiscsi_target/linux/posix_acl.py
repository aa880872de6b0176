"""Reads and extends the access ACL of a file on Linux (acl(5)), without needing setfacl."""

import errno
import os
import struct
import sys
from pathlib import Path

READ, WRITE, EXECUTE = 4, 2, 1

_ATTRIBUTE = "system.posix_acl_access"
_HEADER = struct.pack("<I", 2)  # the version
_ENTRY = struct.Struct("<HHI")  # tag, permissions, user or group ID
_OWNER, _USER, _OWNING_GROUP, _GROUP, _MASK, _OTHERS = 0x01, 0x02, 0x04, 0x08, 0x10, 0x20
_NO_ID = 0xFFFFFFFF


def is_supported(path: Path | str) -> bool:
    """Return whether the file system of an existing path has ACLs."""
    assert sys.platform == "linux"  # for mypy
    if not hasattr(os, "getxattr"):  # Python on musl may lack it
        return False
    try:
        os.getxattr(path, _ATTRIBUTE)
    except OSError as error:
        return error.errno != errno.ENOTSUP
    return True


def read(path: Path | str) -> bytes | None:
    """Return the ACL, or None if only the mode applies."""
    assert sys.platform == "linux"  # for mypy
    try:
        return os.getxattr(path, _ATTRIBUTE)
    except OSError, AttributeError:  # there is no ACL, or Python on musl lacks `getxattr`
        return None


def named_ids(path: Path | str) -> set[int]:
    """Return the IDs of the users and groups that have their own entry in the file's ACL."""
    return {number for tag, number in _entries(path) if tag in (_USER, _GROUP)}


def restore(path: Path | str, acl: bytes | None) -> None:
    """Restore an ACL that `read` returned. The caller then restores the mode. Raises OSError."""
    assert sys.platform == "linux"  # for mypy
    if acl is not None:
        os.setxattr(path, _ATTRIBUTE, acl)
    elif read(path) is not None:
        os.removexattr(path, _ATTRIBUTE)


def allow(path: Path | str, user: int, permissions: int) -> None:
    """Give a user `permissions`, and leave the access of all others as it is. Raises OSError."""
    assert sys.platform == "linux"  # for mypy
    entries = _entries(path)
    mask = entries.get((_MASK, _NO_ID), entries[_OWNING_GROUP, _NO_ID])
    for tag, number in entries:
        # Limit the other entries to the old mask, so that the wider mask gives them no new access.
        if tag in (_USER, _OWNING_GROUP, _GROUP):
            entries[tag, number] &= mask
    entries[_USER, user] = entries.get((_USER, user), 0) | permissions
    entries[_MASK, _NO_ID] = mask | permissions
    packed = (_ENTRY.pack(tag, entries[tag, number], number) for tag, number in sorted(entries))
    os.setxattr(path, _ATTRIBUTE, _HEADER + b"".join(packed))


def _entries(path: Path | str) -> dict[tuple[int, int], int]:
    """Return the file's ACL entries as {(tag, ID): permissions}, from its mode if it has no ACL."""
    acl = read(path)
    if acl is not None:
        unpacked = _ENTRY.iter_unpack(acl[len(_HEADER) :])
        return {(tag, number): permissions for tag, permissions, number in unpacked}
    mode = os.stat(path).st_mode
    return {
        (_OWNER, _NO_ID): mode >> 6 & 7,
        (_OWNING_GROUP, _NO_ID): mode >> 3 & 7,
        (_OTHERS, _NO_ID): mode & 7,
    }
