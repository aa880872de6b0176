"""Gives the Debian package's service access to the paths in the arguments of a root command.

It uses owners and modes, because ZFS and NFS often have no ACLs:

- An image that the service writes to, and its snapshots, become the service's.
- So does a new or empty directory, unless it is a top-level one such as /srv.
- Any other path of root gets the service's group. A directory also gets the sticky bit, so that
  the service can add files, but cannot rename or delete what is already there.

Anything else would remove another user's access, so the error has the command that adds an ACL
entry. Block devices are left to a udev rule (`storage/devices/refusals.py`). All functions block.
"""

import errno
import os
import stat
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from ...util.debian_service import (
    DEDICATED,
    NAME,
    account,
    grant_command,
    serves,
    snapshots_of,
    why_unfit,
)
from ...util.errors import ErrorKind, ExpectedError
from ...util.files import discard, remove_if_empty
from ...windows.sddl import Access
from .grantable import resolved

_READ = Access.READ_AND_EXECUTE
_SRV_RULE = Path(f"/etc/tmpfiles.d/{NAME}-srv.conf")


def applies_to(file: Path) -> bool:
    """Return whether root is using the service's config."""
    is_root = sys.platform == "linux" and os.geteuid() == 0
    return is_root and serves(file) and bool(account())


def lacking(
    named: Mapping[Path, Access], needs: Mapping[Path, Access]
) -> Iterator[tuple[Path, Access]]:
    """Yield the missing access that is both `named` and needed. Raises ExpectedError."""
    for name, asked in named.items():
        path = resolved(name)
        if path not in needs or _has(path, access := asked & needs[path]):
            continue
        if what := why_unfit(path, writes=access != _READ):
            if _passes(_rights(path, access), path):  # the administrator has granted it
                continue
            raise _denied(f"{path}: the service cannot be given access to {what}; {DEDICATED}")
        for link in filter(os.path.islink, (name.absolute(), *name.absolute().parents)):
            if _passes("w", link.parent):
                raise _denied(
                    f'{name} leads to {path} through a link that service "{NAME}" can change; if'
                    " you mean that path, specify it directly"
                )
        yield path, _possible(path, access, {resolved(one) for one in named})
        if path.is_file() and access != _READ:
            yield from ((one, access) for one in snapshots_of(path) if not _passes("O", one))


def _possible(path: Path, access: Access, named: set[Path]) -> Access:
    """Return the access that `perform` can grant. Raises ExpectedError with a command instead."""
    outer = [one for one in reversed(path.parents) if one.exists() and one not in named]
    is_taken = access != _READ and _can_take(path)
    if blocked := next((one for one in outer if not _passes("x", one)), None):
        command = grant_command(blocked, "x")
    elif is_taken or _is_only_for_root(path):
        return access if is_taken or access == _READ else Access.CREATE
    else:
        command = grant_command(path, _rights(path, access))
    raise _denied(f'service "{NAME}" has no access to {path}; to grant it, run: {command}')


def _denied(message: str) -> ExpectedError:
    return ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED)


def _can_take(path: Path) -> bool:
    if not path.is_dir():
        return True
    is_empty = not set(os.listdir(path)) - {"lost+found"}
    return is_empty and len(path.parts) > 2 and _is_only_for_root(path)


def _is_only_for_root(path: Path) -> bool:
    """Return whether a new group and the sticky bit would change no other user's access."""
    with suppress(OSError):  # with an ACL, the group's bits limit all of its entries
        if sys.platform == "linux" and os.getxattr(path, "system.posix_acl_access"):
            return False
    status = path.stat()
    return status.st_uid == 0 and status.st_gid in (0, _ids()[1])


def _rights(path: Path, access: Access) -> str:
    return ("r" if access == _READ else "rw") + "x" * path.is_dir()


def _has(path: Path, access: Access) -> bool:
    # Only the owner of an image can make it a read-only snapshot.
    is_image = access != _READ and path.is_file()
    return _passes(_rights(path, access) + "O" * is_image, path)


def _passes(tests: str, path: Path) -> bool:
    """Run test(1) as the service, so that its groups, ACLs and NFS servers count."""
    script = " && ".join(f'test -{one} "$0"' for one in tests)
    return run_as_service("/bin/sh", "-c", script, path.absolute()).returncode == 0


def run_as_service(*command: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a command without root's terminal and environment, because the service can trace it."""
    assert sys.platform != "win32"  # for mypy
    user, group = _ids()
    return subprocess.run(
        command,
        user=user,
        group=group,
        extra_groups=os.getgrouplist(NAME, group),
        env={},
        cwd="/",
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        check=False,
    )


def _ids() -> tuple[int, int]:
    ids = account()
    assert ids is not None
    return ids


def perform(path: Path, access: Access, undo: ExitStack) -> None:
    """Grant what `lacking` has yielded. Closing `undo` reverts this. Raises OSError."""
    assert sys.platform == "linux"  # for mypy
    for directory in reversed([one for one in (path, *path.parents) if not os.path.lexists(one)]):
        directory.mkdir()
        undo.callback(remove_if_empty, directory)
        if directory != path:
            perform(directory, Access.MODIFY, undo)
    descriptor = os.open(path, os.O_PATH)
    opened = f"/proc/self/fd/{descriptor}"
    try:
        if os.readlink(opened) != str(path):  # the service has put a link there meanwhile
            raise OSError(errno.ELOOP, "it was replaced with a link")
        old, (user, group) = os.stat(opened), _ids()
        is_directory, mode = stat.S_ISDIR(old.st_mode), stat.S_IMODE(old.st_mode)
        if access == Access.MODIFY:  # a snapshot stays read-only
            os.chown(opened, user, group if is_directory else -1)
            added = 0o700 if is_directory else 0
        else:
            os.chown(opened, -1, group)
            added = 0o1070 if access == Access.CREATE else 0o050 if is_directory else 0o040
        undo.callback(_restore, path, old)
        if added:
            os.chmod(opened, mode | added)
        if path == Path("/srv") and not _SRV_RULE.exists():  # systemd resets its mode at each boot
            _SRV_RULE.write_text(f"z /srv {mode | added:o} - {NAME} -\n", encoding="ascii")
            undo.callback(discard, _SRV_RULE)
    finally:
        os.close(descriptor)


def _restore(path: Path, old: os.stat_result) -> None:
    assert sys.platform == "linux"  # for mypy
    with suppress(OSError), ExitStack() as stack:
        stack.callback(os.close, descriptor := os.open(path, os.O_PATH))
        if os.path.samestat(os.fstat(descriptor), old):
            os.chown(opened := f"/proc/self/fd/{descriptor}", old.st_uid, old.st_gid)
            os.chmod(opened, stat.S_IMODE(old.st_mode))
