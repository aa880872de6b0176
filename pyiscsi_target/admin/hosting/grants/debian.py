"""Gives the Debian package's service access to the paths in the arguments of a root command.

Access is first tested as the service's user, and nothing changes if the test passes. Otherwise:

- A file that the service only reads gets an ACL entry. Without ACLs, a file that root owns gets the
  service's group.
- The service becomes the owner of an image that it writes to, and of the snapshots, their labels
  and the journal, because only the owner can make a file a read-only snapshot, or delete it from a
  sticky directory. The previous owner keeps access through an ACL entry.
- The service becomes the owner of a new directory, or of an empty one that root owns, unless that
  is top-level like /srv.
- Any other directory that root owns gets the service's group and the sticky bit, so that the
  service can add files, but cannot rename or delete what is already there.

Anything else would take access from a user or expose other files, so the error has a command for
the administrator (`linux/access_remedies.py`). Block devices are left to a udev rule
(`storage/devices/refusals.py`). All functions block.
"""

import os
import stat
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from ....linux import posix_acl
from ....linux.access_remedies import (
    describe_user,
    group_name,
    has_owners,
    to_allow,
    to_move,
    to_own,
    to_reach,
    user_name,
)
from ....linux.accounts import Account
from ....linux.debian_service import (
    DEDICATED,
    NAME,
    files_of,
    is_home,
    is_whole_home,
    packaged,
    snapshots_of,
    why_unfit,
)
from ....linux.mount_table import why_unmounted
from ....linux.walk import UntrustedLink, descriptor_path, hand_over, opened, require_one_name, walk
from ....util.errors import ErrorKind, ExpectedError
from ....util.files import discard, remove_if_empty
from ....windows.sddl import Access
from .grantable import resolved

OPTIONAL_WRITE = Access.CREATE
"""The access for a directory that the service should write to, but can also use read-only."""

_READ = Access.READ_AND_EXECUTE
_NOTHING = Access(0)
_SRV_RULE = Path(f"/etc/tmpfiles.d/{NAME}-srv.conf")
_UNCHANGED = -1  # as a user or group ID
_OWNER_SHIFT = 6  # of the permissions in a mode
_GROUP_SHIFT = 3


class Step(NamedTuple):
    """A planned grant, with a `note` on how it affects other users.

    If `access` is empty, nothing is granted and `note` is a warning.
    """

    path: Path
    access: Access
    note: str = ""


class _Impossible(Exception):
    """A path cannot be granted. The argument is the remedy."""


# Planning


def lacking(named: Mapping[Path, Access], needs: Mapping[Path, Access]) -> Iterator[Step]:
    """Yield the grants for missing access that is `named` and needed. Raises ExpectedError."""
    paths = {name: resolved(name) for name in named}
    names = sorted(named, key=lambda name: paths[name])  # a directory precedes its files
    granted: set[Path] = set()
    seen: set[Path] = set()
    for name in names:
        path = paths[name]
        access = named[name] & needs.get(path, _NOTHING)
        if not access or path in seen:
            continue
        seen.add(path)
        contents = [other for other in paths.values() if other != path and other.parent == path]
        # Skip a directory that is needed only for reading named files: each gets its own grant.
        if contents and access == _READ:
            continue
        for step in _plan_or_warn(path, access, contents, granted):
            if step.access:
                if step.path == path:
                    _require_no_planted_link(name)  # check the unresolved path, with its links
                else:
                    _require_no_planted_link(step.path)
                granted.add(step.path)
            yield step


def _plan_or_warn(
    path: Path, access: Access, contents: list[Path], granted: set[Path]
) -> list[Step]:
    """Like `_plan`, but an impossible grant is a warning or an ExpectedError."""
    try:
        return _plan(path, access, contents, granted)
    except _Impossible as remedy:
        if not _is_usable_read_only(path, access, contents):
            raise _denied(f'service "{NAME}" has no access to {path}; {remedy}') from None
        warning = f"The service cannot create disks or snapshots in {path}; {remedy}"
        return [Step(path, _NOTHING, warning)]


def _plan(path: Path, access: Access, contents: list[Path], granted: set[Path]) -> list[Step]:
    """Return the steps for one path. `contents` are the named files in it. Raises _Impossible."""
    writes = access != _READ
    is_file = os.path.isfile(path)
    if _passes(_rights(path, access), path):
        if writes and is_file:
            return _plan_for_usable_image(path)
        return []

    files = [file for file in (path, *contents) if os.path.isfile(file)]
    if not files:
        _require_mounted(path)
    if is_file and not writes:
        _require_reachable(path, granted, writes=False)
        return _plan_reading(path)

    _require_fit(path, files, writes=writes)
    _require_reachable(path, granted, writes=writes)
    if not os.path.lexists(path):
        return [_plan_new_directory(path)]
    if os.path.isdir(path):
        return [_plan_directory(path, access, contents)]
    return _plan_ownership(path)


def _require_mounted(path: Path) -> None:
    if why := why_unmounted(path):
        raise ExpectedError(f"{path}: {why}").of_kind(ErrorKind.NOT_FOUND)


def _require_fit(path: Path, images: list[Path], *, writes: bool) -> None:
    """Raise _Impossible if the path is in a system or home directory that must not be granted.

    The top of a home directory is not even granted for reading.
    """
    unfit = why_unfit(path, writes=writes or is_whole_home(path))
    if unfit is None:
        return
    why = f"access to {unfit} is never granted"
    if writes:
        why = f"write {why}"
    # An image in a system directory may belong to another program, so do not suggest moving it.
    if images and is_home(path):
        raise _Impossible(f"{why}, so {to_move(images)}")
    raise _Impossible(f"{why}: {DEDICATED}")


def _require_reachable(path: Path, granted: set[Path], *, writes: bool) -> None:
    """Raise _Impossible if the service cannot enter a directory on the way to a path."""
    for directory in reversed(path.parents):
        if directory in granted:
            return
        if os.path.exists(directory) and not _passes("x", directory):
            raise _Impossible(to_reach(path, directory, writes=writes))


def _is_usable_read_only(directory: Path, access: Access, contents: list[Path]) -> bool:
    """Return whether read access to a directory is enough, as when its images all exist."""
    if contents:
        all_exist = all(os.path.isfile(file) for file in contents)
        return all_exist and _passes("x", directory)
    return access == OPTIONAL_WRITE and _passes("drx", directory)


def _plan_reading(image: Path) -> list[Step]:
    steps = []
    for file in (image, *snapshots_of(image)):
        if _passes("r", file):
            continue
        if not (_can_add_reader(file) and _can_change(file)):
            raise _Impossible(to_allow(file, "r"))
        steps.append(Step(file, _READ))
    return steps


def _plan_for_usable_image(image: Path) -> list[Step]:
    """Plan the ownership that snapshots need, for an image that the service can already write.

    Only root's files are handed over. If another user owns one, the result is a warning.
    """
    not_owned = [file for file in files_of(image) if not _passes("O", file)]
    if not not_owned:
        return []
    if not has_owners(image) or why_unfit(image, writes=True):
        return []
    steps = []
    for file in not_owned:
        if file.lstat().st_uid != 0 or not _can_change(file):
            warning = f"Snapshots of {image} will fail, because the service is not its owner"
            return [Step(image, _NOTHING, f"{warning}; {to_own(image)}")]
        steps.append(Step(file, Access.MODIFY))
    return steps


def _plan_ownership(image: Path) -> list[Step]:
    steps = []
    for file in files_of(image):
        owner = file.lstat().st_uid
        if owner == _account().user:
            continue
        if not _can_change(file):
            raise _Impossible(to_own(image))
        if _keeps_access(owner) and not posix_acl.is_supported(file):
            raise _Impossible(to_own(image))
        steps.append(Step(file, Access.MODIFY, _note_on_former_owner(owner)))
    return steps


def _keeps_access(owner: int) -> bool:
    """Return whether the former owner of an image needs an ACL entry."""
    return owner != 0 and user_name(owner) is not None


def _note_on_former_owner(owner: int) -> str:
    if owner == 0:
        return ""
    note = f"It replaces {describe_user(owner)} as the owner"
    if _keeps_access(owner):
        note += ", and an ACL entry preserves that user's access"
    return f"{note}."


def _plan_new_directory(directory: Path) -> Step:
    existing = _nearest_existing(directory)
    if not _passes("wx", existing) and not has_owners(existing):
        raise _Impossible(to_allow(existing, "rwx"))
    if not os.path.isdir(existing):
        raise _Impossible(f"{existing} is not a directory")
    return Step(directory, Access.MODIFY)


def _plan_directory(directory: Path, access: Access, contents: list[Path]) -> Step:
    rights = _rights(directory, access)
    if access == _READ:
        if not (_can_add_reader(directory) and _can_change(directory)):
            raise _Impossible(to_allow(directory, rights))
        return Step(directory, _READ)
    if not (_is_only_for_root(directory) and _can_change(directory)):
        raise _Impossible(to_allow(directory, rights))

    entries = {directory / name for name in os.listdir(directory) if name != "lost+found"}
    is_top_level = len(directory.parents) <= 1
    if not entries and not is_top_level:
        return Step(directory, Access.MODIFY)

    others = set(entries)
    for image in contents:
        others.difference_update(files_of(image))
    if contents and not _passes("x", directory):
        exposes_others = any(_is_public(entry) for entry in others)
        if exposes_others:
            raise _Impossible(to_allow(directory, "x"))
    return Step(directory, Access.CREATE)


def _is_public(entry: Path) -> bool:
    """Return whether a file's mode gives all users access, so only its directory protects it."""
    mode = entry.lstat().st_mode
    if stat.S_ISLNK(mode):
        return False
    return bool(mode & stat.S_IRWXO)


def _can_change(path: Path) -> bool:
    """Return whether root can change a path's permissions without affecting a hard link to it."""
    assert sys.platform != "win32"  # for mypy
    if not has_owners(path):
        return False
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        raise _Impossible("mount its file system read-write")
    if os.path.isfile(path) and path.lstat().st_nlink != 1:
        _require_no_planted_link(path)
        return False
    return True


def _can_add_reader(path: Path) -> bool:
    """Return whether the service can be allowed to read a path without affecting other users."""
    return posix_acl.is_supported(path) or _is_only_for_root(path)


def _is_only_for_root(path: Path) -> bool:
    """Return whether a new group and the sticky bit would change no other user's access."""
    status = os.stat(path)
    service = _account()
    if status.st_uid != 0:
        return False
    is_other_group = status.st_gid not in (0, service.group)
    if is_other_group and group_name(status.st_gid) is not None:
        return False
    # If the path has an ACL, its group bits are the mask of all entries, so changing them would
    # affect the other users that the ACL names.
    return posix_acl.named_ids(path) <= {service.user}


def _require_no_planted_link(path: Path) -> None:
    try:
        with walk(path, _account()) as reached:
            if reached.is_replaceable:
                require_one_name(reached.descriptor)
    except UntrustedLink as error:
        raise _denied(
            f"{path}: is not granted through a link: {error.strerror}; specify the file itself"
        ) from None
    except OSError as error:
        raise _denied(f"{path}: {error.strerror}") from None


def _denied(message: str) -> ExpectedError:
    return ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED)


def _nearest_existing(path: Path) -> Path:
    while path != path.parent and not os.path.lexists(path):
        path = path.parent
    return path


# Testing access as the service's user


def _rights(path: Path, access: Access) -> str:
    """Return the letters that test(1) and setfacl(1) use for the access, such as "rw"."""
    rights = "r"
    if access != _READ:
        rights += "w"
    if os.path.isdir(path):
        rights += "x"
    return rights


def _passes(tests: str, path: Path) -> bool:
    """Return whether test(1) passes for the service, so that groups, ACLs and NFS all count.

    Each letter of `tests` is an option: "d" for a directory, "O" for a file that the service owns,
    or a permission.
    """
    script = " && ".join(f'test -{letter} "$0"' for letter in tests)
    result = run_as_service("/bin/sh", "-c", script, path.absolute())
    return result.returncode == 0


def run_as_service(*command: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a command as the service's user.

    It gets neither root's terminal nor root's environment, because the service can trace it.
    """
    assert sys.platform != "win32"  # for mypy
    service = _account()
    return subprocess.run(
        command,
        user=service.user,
        group=service.group,
        extra_groups=sorted(service.groups),
        env={},
        cwd="/",
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        check=False,
    )


def _account() -> Account:
    service = packaged()
    assert service is not None
    return Account(service.user, service.uid, service.gid, frozenset(service.groups))


# Granting


def perform(step: Step, undo: ExitStack) -> None:
    """Perform a grant that `lacking` has planned. Closing `undo` reverts this.

    Raises ExpectedError or OSError.
    """
    path = step.path
    existing = _nearest_existing(path)
    if existing != path and _passes("wx", existing):
        _create_as_service(path, existing, undo)
        return

    def on_create(descriptor: int, directory: Path) -> None:
        undo.callback(remove_if_empty, directory)
        os.chmod(descriptor_path(descriptor), 0o755)

    try:
        with opened(path, _account(), on_create) as descriptor:
            _grant(descriptor, path, step.access, undo)
    except PermissionError:  # root may be denied access, as on NFS with root_squash
        is_granted = False
    else:
        is_granted = _has_taken_effect(step)
    if not is_granted:
        remedy = to_allow(existing, _rights(existing, step.access))
        raise _denied(f'service "{NAME}" could not be given access to {path}; {remedy}')


def _has_taken_effect(step: Step) -> bool:
    """Return whether the service now has the access. Some file systems silently ignore grants."""
    access = step.access
    if os.path.isfile(step.path):  # a snapshot stays read-only
        access = _READ
    return _passes(_rights(step.path, access), step.path)


def _create_as_service(directory: Path, existing: Path, undo: ExitStack) -> None:
    """Create a directory as the service, which works even where root cannot change owners."""
    missing = [path for path in (directory, *directory.parents) if existing in path.parents]
    undo.callback(run_as_service, "/bin/rmdir", *missing)
    created = run_as_service("/bin/mkdir", "-p", directory)
    if created.returncode != 0:
        raise ExpectedError(created.stderr.strip())


def _grant(descriptor: int, path: Path, access: Access, undo: ExitStack) -> None:
    require_one_name(descriptor)
    service = _account()
    old = os.fstat(descriptor)
    old_acl = posix_acl.read(descriptor_path(descriptor))
    undo.callback(_restore, path, old, old_acl)
    if access == Access.MODIFY and stat.S_ISDIR(old.st_mode):
        _give_directory(descriptor, old, service)
    elif access == Access.MODIFY:
        _give_file(descriptor, old, service)
    elif access == Access.CREATE:
        _allow_creating(descriptor, old, service)
        if path == Path("/srv"):
            _keep_mode_of_srv(descriptor, undo)
    else:
        _allow_reading(descriptor, old, service)


def _give_directory(descriptor: int, old: os.stat_result, service: Account) -> None:
    hand_over(descriptor, service.user, service.group)
    mode = stat.S_IMODE(old.st_mode) | stat.S_IRWXU
    os.chmod(descriptor_path(descriptor), mode)


def _give_file(descriptor: int, old: os.stat_result, service: Account) -> None:
    if _keeps_access(old.st_uid):
        permissions = (old.st_mode & stat.S_IRWXU) >> _OWNER_SHIFT
        posix_acl.allow(descriptor_path(descriptor), old.st_uid, permissions)
    hand_over(descriptor, service.user, _UNCHANGED)


def _allow_creating(descriptor: int, old: os.stat_result, service: Account) -> None:
    directory = descriptor_path(descriptor)
    hand_over(descriptor, _UNCHANGED, service.group)
    mode = stat.S_IMODE(old.st_mode) | stat.S_ISVTX | stat.S_IRWXG
    os.chmod(directory, mode)
    if posix_acl.read(directory) is not None:
        # An ACL entry for the service's user would override its group's permissions.
        permissions = posix_acl.READ | posix_acl.WRITE | posix_acl.EXECUTE
        posix_acl.allow(directory, service.user, permissions)


def _keep_mode_of_srv(descriptor: int, undo: ExitStack) -> None:
    """Add a tmpfiles.d rule, without which systemd would reset the mode of /srv at each boot."""
    if _SRV_RULE.exists():
        return
    mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    _SRV_RULE.write_text(f"z /srv {mode:o} - {NAME} -\n", encoding="ascii")
    undo.callback(discard, _SRV_RULE)


def _allow_reading(descriptor: int, old: os.stat_result, service: Account) -> None:
    file = descriptor_path(descriptor)
    permissions = posix_acl.READ
    if stat.S_ISDIR(old.st_mode):
        permissions |= posix_acl.EXECUTE
    if posix_acl.is_supported(file):
        posix_acl.allow(file, service.user, permissions)
        return
    mode = stat.S_IMODE(old.st_mode) & ~stat.S_IRWXG
    mode |= permissions << _GROUP_SHIFT
    os.chmod(file, mode)
    hand_over(descriptor, _UNCHANGED, service.group)


def _restore(path: Path, old: os.stat_result, acl: bytes | None) -> None:
    """Revert a grant, unless the file has been replaced since."""
    with suppress(OSError), opened(path, _account()) as descriptor:
        if not os.path.samestat(os.fstat(descriptor), old):
            return
        file = descriptor_path(descriptor)
        hand_over(descriptor, old.st_uid, old.st_gid)
        posix_acl.restore(file, acl)
        os.chmod(file, stat.S_IMODE(old.st_mode))
