"""Gives a Windows service access to the paths in its config.

The service has its own account, so it needs an entry in the ACL of each directory that it uses.
`service install` adds all of them, and an elevated command adds those that its change requires.
The web UI never does, because it runs as the service. Nothing is revoked when a path leaves the
config, so that a detached disk can be attached again.
"""

import errno
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from ...backup.destination import directories_in
from ...config.create import secret_file
from ...config.model import Config
from ...storage.schemes import image_path
from ...util.errors import ErrorKind, ExpectedError
from ...util.files import remove_if_empty
from ...util.permissions import descriptor_of, is_on_share, make_private_directory
from ...windows.sddl import GROUPS_OF_A_SERVICE, WRITE, Access, service_sid
from ...windows.system_directories import SystemDirectories
from ..control import Json
from ..control.applied_config import running_config
from . import requirements

if TYPE_CHECKING or sys.platform == "win32":
    from ...windows import security, services

Needs = Mapping[Path, Access]
_BACKUP_DEPTH = 3  # from `backup_folder` to a destination, a backup and its subdirectories


class GrantRequired(ExpectedError):
    """The service lacks access that only an elevated command can grant."""

    kind = ErrorKind.PERMISSION_DENIED


@dataclass(frozen=True, slots=True)
class Grant:
    """Access of a service to a file, or to a directory and its content."""

    service: str
    path: Path
    access: Access
    private: tuple[Path, ...] = ()
    """The private directories inside it that exclude the service, because they inherit nothing."""

    @property
    def description(self) -> str:
        """An imperative, as in "let the service read"."""
        return f'let service "{self.service}" {self._verb} {self.path}'

    @property
    def _verb(self) -> str:
        return "modify" if self.access == Access.MODIFY else "read"

    def sentence(self, *, planned: bool) -> str:
        """Describe the grant for a preview or a result."""
        can = "will be allowed to" if planned else "can now"
        return f'Service "{self.service}" {can} {self._verb} {self.path}.'

    def report(self) -> Json:
        return {"service": self.service, "path": str(self.path), "access": self._verb}

    def perform(self, undo: ExitStack | None = None) -> None:
        """Grant the access, and create the directory if it is missing. Raises OSError.

        Closing `undo` reverts this.
        """
        if sys.platform != "win32":
            raise OSError(errno.ENOSYS, "only Windows has such permissions")
        undo = undo or ExitStack()
        for directory in reversed((self.path, *self.path.parents)):
            if not directory.exists():
                make_private_directory(directory)
                undo.callback(remove_if_empty, directory)
        for path in (self.path, *self.private):
            undo.callback(_restore_acl, path, security.sddl_of(path))
            security.grant(path, service_sid(self.service), self.access)


def _restore_acl(path: Path, sddl: str) -> None:
    if sys.platform == "win32":
        with suppress(OSError):
            security.set_dacl(path, sddl)


@contextmanager
def granted(grants: Sequence[Grant]) -> Iterator[ExitStack]:
    """Perform the grants, and revert them if the block fails or closes the stack that it gets.

    Raises ExpectedError.
    """
    with ExitStack() as undo:
        for grant in grants:
            try:
                grant.perform(undo)
            except OSError as error:
                raise ExpectedError(f"cannot {grant.description}: {error.strerror}") from error
        try:
            yield undo
        except KeyboardInterrupt:  # the server may apply the change anyway
            undo.pop_all()
            raise
        undo.pop_all()


def show_backups(file: Path, destination: Path) -> None:
    """Let the config's service read a destination's backups, as far as that is possible. Blocking.

    The web UI lists and verifies them even if the destination is not in the config.
    """
    if sys.platform != "win32":
        return
    destination, reads = _resolved(destination), Access.READ_AND_EXECUTE
    for sid in map(service_sid, services_of(file) if _is_local(destination) else ()):
        with suppress(OSError, ExpectedError):
            for tree in (destination, *directories_in(destination)):
                for path in _excluding(sid, reads, tree, depth=0 if tree == destination else 1):
                    security.grant(path, sid, reads)


# Planning


def services_of(file: Path) -> list[str]:
    """Return the names of the Windows services that serve a config. Blocking."""
    if sys.platform != "win32":
        return []
    config = _resolved(file)
    return [one.name for one in services.installed_services() if _resolved(one.config) == config]


def for_install(service: str, config: Config, file: Path) -> list[Grant]:
    """Return all that a service lacks to serve a config. Blocking. Raises ExpectedError."""
    return _plan(service, config, _needs(config, file), {})


def for_change(
    file: Path, saved: Config, new: Config, warn: Callable[[str], None], *, may_grant: bool = True
) -> list[Grant]:
    """Return what the config's service, if any, lacks for the paths that are new in `new`.

    `saved` is the config in the file, which may have been edited since the server applied it.
    Blocking. Raises ExpectedError for a path that cannot be granted, and GrantRequired without
    `may_grant` or elevation.
    """
    names = services_of(file)
    if sys.platform != "win32" or not names:
        return []
    running = running_config(file, saved.server.state_dir, saved)
    before, after = (requirements.writable_directories(one, file.parent) for one in (running, new))
    for warning in _out_of_reach(after - before):
        warn(warning)
    old, needs = _needs(running, file), _needs(new, file)
    grants = [grant for name in names for grant in _plan(name, new, needs, old)]
    if may_grant and security.is_administrator():
        return grants
    for grant in grants:
        if not _has_access(grant.service, grant.path, grant.access):
            raise GrantRequired(
                f'service "{grant.service}" has no access to {grant.path}; to grant it, run this'
                " command as an administrator on the server"
            )
    return []


def awaits_grants(response: Json, grants: Sequence[Grant]) -> bool:
    """Return whether the server failed to preview a reload because it cannot read a file yet."""
    files = [grant for grant in grants if grant.access != Access.MODIFY]
    return bool(files and response["problems"] and not response["changes"])


def _needs(config: Config, file: Path) -> Needs:
    """Return the local paths that the service uses. Only writable directories may be missing."""
    reads, writes = Access.READ_AND_EXECUTE, Access.MODIFY
    readable = requirements.parent_directories(config) | requirements.secret_files(config)
    needs = dict.fromkeys(filter(os.path.exists, readable), reads)
    for disk in config.disks.values():  # a file that was moved there has kept its old ACL
        image = image_path(disk.path, file.parent)
        if image is not None and os.path.isfile(image):
            needs[image] = reads if disk.read_only else writes
    needs |= dict.fromkeys(requirements.writable_directories(config, file.parent), writes)
    if (secrets := secret_file(file, "any").parent).is_dir():
        needs[secrets] = writes
    for directory in requirements.disk_folders(config):
        if not _system().includes(_resolved(directory)):  # no error until a disk is created there
            needs[directory] = writes
    resolved = {_resolved(path): access for path, access in needs.items()}
    return {path: access for path, access in resolved.items() if _is_local(path)}


def _plan(service: str, config: Config, needs: Needs, old: Needs) -> list[Grant]:
    sid, grants = service_sid(service), []
    with_private_content = {config.server.state_dir, *requirements.backup_directories(config)}
    with_private_content = set(map(_resolved, with_private_content))
    for path, access in sorted(needs.items()):
        if access in old.get(path, Access(0)):
            continue
        outer = next((one for one in path.parents if access in needs.get(one, Access(0))), None)
        private: tuple[Path, ...] = ()
        if path in with_private_content:
            found = _excluding(sid, access, path, depth=_BACKUP_DEPTH)
            private = tuple(one for one in found if one != path)
        if not private and _is_granted(sid, path, access, outer):
            continue
        if not _system().includes(path):
            grants.append(Grant(service, path, access, private))
        elif not _has_access(service, path, access):
            raise _not_dedicated(path)
    return grants


def _is_granted(sid: str, path: Path, access: Access, outer: Path | None) -> bool:
    """Return whether a path has the service's entry, or gets it from the grant for `outer`."""
    if _allows(path, access, [sid]):
        return True
    if outer is None:
        return False
    inside = [one for one in (path, *path.parents) if outer in one.parents]
    inside = [one for one in inside if os.path.exists(one)]
    if not inside or _allows(inside[0], access, [sid]):
        return True
    is_blocked = any(one.is_protected for one in filter(None, map(descriptor_of, inside)))
    return not is_blocked and not _allows(outer, access, [sid])


def _allows(path: Path, access: Access, sids: Sequence[str]) -> bool:
    descriptor = descriptor_of(path)
    return descriptor is not None and descriptor.allows(access, sids)


def _has_access(service: str, path: Path, access: Access) -> bool:
    """Return whether the service can use a path, or create it, if only as a member of a group."""
    existing = next((one for one in (path, *path.parents) if os.path.exists(one)), path)
    return _allows(existing, access, [service_sid(service), *GROUPS_OF_A_SERVICE])


def _excluding(sid: str, access: Access, directory: Path, *, depth: int) -> Iterator[Path]:
    """Yield the private directories in a tree that lack the service's entry. Follows no links.

    They were created before the service had access to their parent, or by an older version.
    """
    if _resolved(directory) != directory or (descriptor := descriptor_of(directory)) is None:
        return
    if descriptor.is_private and not descriptor.allows(access, [sid]):
        yield directory
    children = []
    with suppress(OSError), os.scandir(directory) as entries:
        children = [Path(entry.path) for entry in entries if depth and entry.is_dir()]
    for child in children:
        yield from _excluding(sid, access, child, depth=depth - 1)


def _not_dedicated(path: Path) -> ExpectedError:
    what = "the root of a drive" if path == path.parent else "a system directory"
    return ExpectedError(
        f"{path}: the service cannot be given access to {what}; keep disks, backups and the config"
        f" in a dedicated directory, such as {Path(path.anchor, 'iSCSI')}"
    )


@cache
def _system() -> SystemDirectories:
    libraries = (os.path.dirname(os.__file__), str(Path(__file__).parents[1]))
    programs = (sys.prefix, sys.base_prefix, os.path.dirname(sys.executable))
    return SystemDirectories.find(os.environ, _resolved, libraries=libraries, programs=programs)


def _resolved(path: Path | str) -> Path:
    r"""Resolve links, junctions, short names and the prefix `\\?\` of a drive letter."""
    text = os.path.realpath(path)
    return Path(text.removeprefix("\\\\?\\") if text[5:6] == ":" else text)


def _is_local(path: Path) -> bool:
    """Return False for a share, a device and a drive that is not connected."""
    return not is_on_share(path) and not _is_device(path) and os.path.isdir(path.anchor)


def _is_device(path: Path) -> bool:
    return path.drive.startswith("\\\\.\\")


# Warnings


def warnings_about(config: Config, file: Path) -> Iterator[str]:
    """Yield what cannot be granted, and who else can change the config. Blocking."""
    if sys.platform != "win32":
        return
    yield from _out_of_reach(requirements.writable_directories(config, file.parent))
    if not is_on_share(file) and (descriptor := descriptor_of(file)) is not None:
        trusted = [security.current_user_sid(), *map(service_sid, services_of(file))]
        if writers := descriptor.writers(WRITE, trusted):
            yield f"{file} can be modified by {', '.join(writers)}, who can then access all disks"


def _out_of_reach(directories: set[Path]) -> Iterator[str]:
    for directory in requirements.outermost(directories):
        if is_on_share(directory):
            yield (
                f"{directory} is on a network share: grant this computer's account access to it,"
                " and use a UNC path in the config, because services see no mapped drives"
            )
        elif not _is_device(directory) and not _is_local(directory):
            yield f"{directory}: the drive is missing; connect it and run `service install` again"
