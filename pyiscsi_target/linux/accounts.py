"""The users that services run as, and what they can access."""

import os
import stat
import struct
import sys
from contextlib import suppress
from dataclasses import dataclass

# The attribute "system.posix_acl_access" has a version, followed by (tag, permissions, ID) entries.
_ACL_HEADER_BYTES = 4
_ACL_ENTRY = struct.Struct("<HHI")
_ACL_USER, _ACL_GROUP = 0x02, 0x08
_ACL_WRITE = 0x02

_native_access = os.access  # saved here, because `privileges.file_calls` replaces `os.access`


def has_own_access(path: os.PathLike[str], mode: int) -> bool:
    """Like `os.access`, but with this user's rights only, so the result also holds for the server.

    In a command that root has started, `os.access` falls back to root's rights; see `privileges`.
    """
    return _native_access(path, mode)


@dataclass(frozen=True, slots=True)
class Account:
    """A user, with the groups that its processes have."""

    name: str
    user: int
    group: int
    groups: frozenset[int]

    @classmethod
    def named(cls, name: str) -> Account:
        """Look up a user's name or number. Raises KeyError."""
        assert sys.platform != "win32"  # for mypy
        import pwd

        entry = pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)
        groups = frozenset(os.getgrouplist(entry.pw_name, entry.pw_gid))
        return cls(entry.pw_name, entry.pw_uid, entry.pw_gid, groups)

    def may_write(self, descriptor: int) -> bool:
        """Return whether the user can write to an open file or directory, or can grant itself that.

        The result errs towards True, because it ignores ACL entries that deny access.
        """
        return bool(os.fstat(descriptor).st_mode & stat.S_IWOTH) or self.was_given(descriptor)

    def was_given(self, descriptor: int) -> bool:
        """Return whether the user has write access as the owner, through a group, or by an ACL.

        Unlike in `may_write`, the access that every user has does not count.
        """
        status = os.fstat(descriptor)
        if status.st_uid == self.user:
            return True
        # With an ACL, the group bits are its mask, which limits all named entries.
        if not status.st_mode & stat.S_IWGRP:
            return False
        return status.st_gid in self.groups or self._is_writer_in_acl(descriptor)

    def _is_writer_in_acl(self, descriptor: int) -> bool:
        assert sys.platform == "linux"  # for mypy
        own_entries = {(_ACL_USER, self.user), *((_ACL_GROUP, group) for group in self.groups)}
        with suppress(OSError, AttributeError):  # no ACL, or a Python without the function
            acl = os.getxattr(f"/proc/self/fd/{descriptor}", "system.posix_acl_access")
            for tag, permissions, number in _ACL_ENTRY.iter_unpack(acl[_ACL_HEADER_BYTES:]):
                if (tag, number) in own_entries and permissions & _ACL_WRITE:
                    return True
        return False
