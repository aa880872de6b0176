"""Gives the Debian package's service access to the paths in the arguments of a root command.

The service is asked first, and nothing changes if it has the access. Otherwise:

- A file that it only reads gets an ACL entry. Without ACLs, a file of root gets its group.
- An image that it writes to becomes its own, with the snapshots, because only the owner can make
  a file a read-only snapshot. The previous owner keeps access through an ACL entry.
- A new directory becomes its own. So does an empty one of root, unless it is top-level like /srv.
- Any other directory of root gets its group and the sticky bit, so that it can add files, but
  cannot rename or delete what is already there.

Anything else would take access from a user or expose other files, so the error has a command for
the administrator (`util/access_remedies.py`). Block devices are left to a udev rule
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

from ...util import posix_acl
from ...util.access_remedies import (
    describe_user,
    group_name,
    has_owners,
    to_allow,
    to_move,
    to_own,
    to_reach,
    user_name,
)
from ...util.debian_service import (
    DEDICATED,
    NAME,
    is_home,
    is_whole_home,
    packaged,
    snapshots_of,
    why_unfit,
)
from ...util.errors import ErrorKind, ExpectedError
from ...util.files import discard, remove_if_empty
from ...util.mount_table import why_unmounted
from ...util.privileges.accounts import Account
from ...util.privileges.walk import (
    UntrustedLink,
    descriptor_path,
    hand_over,
    opened,
    require_one_name,
    walk,
)
from ...windows.sddl import Access
from .grantable import resolved

OPTIONAL_WRITE = Access.CREATE
"""The need for a directory that is also of use if the service can only read it."""

_READ = Access.READ_AND_EXECUTE
_NOTHING = Access(0)
_SRV_RULE = Path(f"/etc/tmpfiles.d/{NAME}-srv.conf")


class Step(NamedTuple):
    """A grant, with a sentence about its effect on others. Without access, it is a warning."""

    path: Path
    access: Access
    note: str = ""


class _Impossible(Exception):
    """A path cannot be granted. The argument is the remedy."""


# Planning


def lacking(named: Mapping[Path, Access], needs: Mapping[Path, Access]) -> Iterator[Step]:
    """Yield the missing access that is both `named` and needed. Raises ExpectedError."""
    paths = {name: resolved(name) for name in named}
    granted: set[Path] = set()
    seen: set[Path] = set()
    for name in sorted(named, key=paths.__getitem__):  # a directory precedes its files
        path = paths[name]
        access = named[name] & needs.get(path, _NOTHING)
        if not access or path in seen:
            continue
        seen.add(path)
        contents = [one for one in paths.values() if one.parent == path != one]
        if contents and access == _READ:  # reading a file needs no access to its neighbors
            continue
        try:
            steps = _plan(path, access, contents, granted)
        except _Impossible as remedy:
            if not _is_usable_read_only(path, access, contents):
                raise _denied(f'service "{NAME}" has no access to {path}; {remedy}') from None
            note = f"The service cannot create disks or snapshots in {path}; {remedy}"
            steps = [Step(path, _NOTHING, note)]
        for step in steps:
            if step.access:
                _require_no_planted_link(name if step.path == path else step.path)
                granted.add(step.path)
            yield step


def _plan(path: Path, access: Access, contents: list[Path], granted: set[Path]) -> list[Step]:
    """Return the steps for one path. `contents` are the named files in it. Raises _Impossible."""
    writes = access != _READ
    if _passes(_rights(path, access), path):
        return _plan_for_usable_image(path) if writes and os.path.isfile(path) else []
    if not any(map(os.path.isfile, (path, *contents))) and (why := why_unmounted(path)):
        raise ExpectedError(f"{path}: {why}").of_kind(ErrorKind.NOT_FOUND)
    if os.path.isfile(path) and not writes:
        _require_reachable(path, granted, writes=False)
        return [_plan_reading(file) for file in _with_snapshots(path) if not _passes("r", file)]
    if what := why_unfit(path, writes=writes or is_whole_home(path)):
        why = f"{'write access' if writes else 'access'} to {what} is never granted"
        images = [*filter(os.path.isfile, (path, *contents))]
        if images and is_home(path):  # one in a system directory may belong to another program
            raise _Impossible(f"{why}, so {to_move(images)}")
        raise _Impossible(f"{why}: {DEDICATED}")
    _require_reachable(path, granted, writes=writes)
    if not os.path.lexists(path):
        return [_plan_new_directory(path)]
    if os.path.isdir(path):
        return [_plan_directory(path, access, contents)]
    return _plan_ownership(path)


def _require_reachable(path: Path, granted: set[Path], *, writes: bool) -> None:
    for directory in reversed(path.parents):
        if directory in granted:
            return
        if os.path.exists(directory) and not _passes("x", directory):
            raise _Impossible(to_reach(path, directory, writes=writes))


def _is_usable_read_only(directory: Path, access: Access, contents: list[Path]) -> bool:
    """Return whether a directory need not be writable, as for an image that exists."""
    if contents:
        return all(map(os.path.isfile, contents)) and _passes("x", directory)
    return access == OPTIONAL_WRITE and _passes("drx", directory)


def _with_snapshots(image: Path) -> list[Path]:
    return [image, *snapshots_of(image)]


def _plan_reading(file: Path) -> Step:
    is_possible = posix_acl.is_supported(file) or _is_only_for_root(file)
    if not (is_possible and _can_change(file)):
        raise _Impossible(to_allow(file, "r"))
    return Step(file, _READ)


def _plan_for_usable_image(image: Path) -> list[Step]:
    """Return what its snapshots still need. That is no reason to take it from a user."""
    foreign = [file for file in _with_snapshots(image) if not _passes("O", file)]
    if not foreign or not has_owners(image) or why_unfit(image, writes=True):
        return []
    if all(file.lstat().st_uid == 0 and _can_change(file) for file in foreign):
        return [Step(file, Access.MODIFY) for file in foreign]
    note = f"Snapshots of {image} will fail, because the service is not its owner; {to_own(image)}"
    return [Step(image, _NOTHING, note)]


def _plan_ownership(image: Path) -> list[Step]:
    steps = []
    for file in _with_snapshots(image):
        owner = file.lstat().st_uid
        if owner == _account().user:
            continue
        is_in_use = owner != 0 and user_name(owner) is not None
        if not _can_change(file) or (is_in_use and not posix_acl.is_supported(file)):
            raise _Impossible(to_own(image))
        note = f"It replaces {describe_user(owner)} as the owner" if owner != 0 else ""
        if is_in_use:
            note += ", and an ACL entry preserves that user's access"
        steps.append(Step(file, Access.MODIFY, note and f"{note}."))
    return steps


def _plan_new_directory(directory: Path) -> Step:
    existing = _nearest_existing(directory)
    if not _passes("wx", existing) and not has_owners(existing):
        raise _Impossible(to_allow(existing, "rwx"))
    if not os.path.isdir(existing):
        raise _Impossible(f"{existing} is not a directory")
    return Step(directory, Access.MODIFY)


def _plan_directory(directory: Path, access: Access, contents: list[Path]) -> Step:
    if access == _READ:
        is_possible = posix_acl.is_supported(directory) or _is_only_for_root(directory)
    else:
        is_possible = _is_only_for_root(directory)
    if not (is_possible and _can_change(directory)):
        raise _Impossible(to_allow(directory, _rights(directory, access)))
    if access == _READ:
        return Step(directory, _READ)
    entries = {directory / name for name in os.listdir(directory) if name != "lost+found"}
    if not entries and len(directory.parts) > 2:
        return Step(directory, Access.MODIFY)
    others = entries.difference(*map(_with_snapshots, contents))
    if contents and not _passes("x", directory) and any(map(_is_public, others)):
        raise _Impossible(to_allow(directory, "x"))
    return Step(directory, Access.CREATE)


def _is_public(entry: Path) -> bool:
    """Return whether only its directory keeps other users from a file."""
    mode = entry.lstat().st_mode
    return not stat.S_ISLNK(mode) and bool(mode & stat.S_IRWXO)


def _can_change(path: Path) -> bool:
    """Return whether root can change the permissions of a path, and of nothing else with it."""
    assert sys.platform != "win32"  # for mypy
    if not has_owners(path):
        return False
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        raise _Impossible("mount its file system read-write")
    if os.path.isfile(path) and path.lstat().st_nlink != 1:
        _require_no_planted_link(path)
        return False
    return True


def _is_only_for_root(path: Path | str) -> bool:
    """Return whether a new group and the sticky bit would change no other user's access."""
    status = os.stat(path)
    is_unused = status.st_gid in (0, _account().group) or group_name(status.st_gid) is None
    return status.st_uid == 0 and is_unused and _has_only_own_entry(path)


def _has_only_own_entry(path: Path | str) -> bool:
    """With an ACL, the group's bits limit all of its entries."""
    return posix_acl.named_ids(path) <= {_account().user}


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
    return next(one for one in (path, *path.parents) if os.path.lexists(one))


# Asking the service


def _rights(path: Path, access: Access) -> str:
    rights = "r" if access == _READ else "rw"
    return f"{rights}x" if os.path.isdir(path) else rights


def _passes(tests: str, path: Path) -> bool:
    """Run test(1) as the service, so that its groups, ACLs and NFS servers count."""
    script = " && ".join(f'test -{one} "$0"' for one in tests)
    return run_as_service("/bin/sh", "-c", script, path.absolute()).returncode == 0


def run_as_service(*command: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a command without root's terminal and environment, because the service can trace it."""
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
    """Grant what `lacking` has yielded. Closing `undo` reverts this.

    Raises ExpectedError or OSError.
    """
    path, access, _ = step
    existing = _nearest_existing(path)
    if existing != path and _passes("wx", existing):
        _create_as_service(path, existing, undo)
        return

    def on_create(descriptor: int, directory: Path) -> None:
        undo.callback(remove_if_empty, directory)
        os.chmod(descriptor_path(descriptor), 0o755)

    try:
        with opened(path, _account(), on_create) as descriptor:
            _grant(descriptor, path, access, undo)
    except PermissionError:  # as on NFS with root_squash
        is_granted = False
    else:  # some file systems accept a change and ignore it. A snapshot stays read-only.
        is_granted = _passes(_rights(path, _READ if os.path.isfile(path) else access), path)
    if not is_granted:
        remedy = to_allow(existing, _rights(existing, access))
        raise _denied(f'service "{NAME}" could not be given access to {path}; {remedy}')


def _create_as_service(directory: Path, existing: Path, undo: ExitStack) -> None:
    """This also works where root cannot change the owner afterwards."""
    missing = [one for one in (directory, *directory.parents) if existing in one.parents]
    undo.callback(run_as_service, "/bin/rmdir", *missing)
    created = run_as_service("/bin/mkdir", "-p", directory)
    if created.returncode != 0:
        raise ExpectedError(created.stderr.strip())


def _grant(descriptor: int, path: Path, access: Access, undo: ExitStack) -> None:
    require_one_name(descriptor)
    file, service = descriptor_path(descriptor), _account()
    old = os.fstat(descriptor)
    mode, is_directory = stat.S_IMODE(old.st_mode), stat.S_ISDIR(old.st_mode)
    undo.callback(_restore, path, old, posix_acl.read(file))
    if access == Access.MODIFY and is_directory:
        hand_over(descriptor, service.user, service.group)
        os.chmod(file, mode | stat.S_IRWXU)
    elif access == Access.MODIFY:
        if old.st_uid != 0 and user_name(old.st_uid) is not None:
            posix_acl.allow(file, old.st_uid, (mode & stat.S_IRWXU) >> 6)
        hand_over(descriptor, service.user, -1)
    elif access == Access.CREATE:
        hand_over(descriptor, -1, service.group)
        os.chmod(file, mode | stat.S_ISVTX | stat.S_IRWXG)
        if posix_acl.read(file) is not None:  # the service's entry overrides that of its group
            posix_acl.allow(
                file, service.user, posix_acl.READ | posix_acl.WRITE | posix_acl.EXECUTE
            )
        if path == Path("/srv") and not _SRV_RULE.exists():  # systemd resets its mode at each boot
            new_mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
            _SRV_RULE.write_text(f"z /srv {new_mode:o} - {NAME} -\n", encoding="ascii")
            undo.callback(discard, _SRV_RULE)
    else:
        permissions = posix_acl.READ | posix_acl.EXECUTE if is_directory else posix_acl.READ
        if posix_acl.is_supported(file):
            posix_acl.allow(file, service.user, permissions)
        else:
            os.chmod(file, mode & ~stat.S_IRWXG | permissions << 3)
            hand_over(descriptor, -1, service.group)


def _restore(path: Path, old: os.stat_result, acl: bytes | None) -> None:
    with suppress(OSError), opened(path, _account()) as descriptor:
        if os.path.samestat(os.fstat(descriptor), old):
            hand_over(descriptor, old.st_uid, old.st_gid)
            posix_acl.restore(descriptor_path(descriptor), acl)
            os.chmod(descriptor_path(descriptor), stat.S_IMODE(old.st_mode))
