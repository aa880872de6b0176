"""Gives an installed service access to the paths in its config.

The service has its own account, so it needs an entry in the ACL of each directory that it uses.
The service can edit its config, so the config alone never justifies a grant. An elevated command
grants the paths in its arguments, and only `service install` and `reload` grant all that are new.
The web UI never does, because it runs as the service. Nothing is revoked when a path leaves the
config, so that a detached disk can be attached again.

This module has the rules for Windows, and `debian` those for the Debian package.
"""

import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ....backup.destination import directories_in
from ....config.editing.create import secret_file
from ....config.model import Config
from ....linux import debian_service
from ....storage.schemes import image_path
from ....util.errors import ErrorKind, ExpectedError
from ....util.files import is_link, remove_if_empty
from ....util.permissions import descriptor_of, is_on_share, make_private_directory
from ....windows.sddl import GROUPS_OF_A_SERVICE, WRITE, Access, Descriptor, service_sid
from ...control import Json
from ...control.applied_config import running_config
from ...control.command_line import command_line
from ...control.responses import ReloadResponse
from .. import requirements
from . import debian as debian_grants
from . import grantable
from . import root as root_grants
from .grantable import is_device, is_local, resolved, why_unfit

if TYPE_CHECKING or sys.platform == "win32":
    from ....windows import security, services

Needs = Mapping[Path, Access]
_READ, _MODIFY = Access.READ_AND_EXECUTE, Access.MODIFY
_VERBS = {_READ: "read", _MODIFY: "modify", Access.CREATE: "create files in"}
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
    """The private directories inside `path`, which inherit nothing and need their own grant."""
    note: str = ""
    """A sentence about what this changes for another user."""

    @property
    def description(self) -> str:
        """The grant as an installation step: `let service "NAME" read PATH`."""
        return f'let service "{self.service}" {self._verb} {self.path}'

    @property
    def _verb(self) -> str:
        return _VERBS[self.access]

    def sentence(self, *, planned: bool) -> str:
        """Describe the grant for a preview or a result."""
        can = "will be allowed to" if planned else "can now"
        return f'Service "{self.service}" {can} {self._verb} {self.path}. {self.note}'.rstrip()

    def report(self) -> Json:
        access = self._verb.split()[0]
        return {"service": self.service, "path": str(self.path), "access": access}

    def perform(self, undo: ExitStack | None = None) -> None:
        """Grant the access, and create the directory if it is missing. Raises OSError.

        Closing `undo` reverts this.
        """
        undo = undo or ExitStack()
        if sys.platform != "win32":
            root_grants.perform(debian_grants.Step(self.path, self.access, self.note), undo)
            return
        for directory in reversed((self.path, *self.path.parents)):
            if not directory.exists():
                make_private_directory(directory)
                undo.callback(remove_if_empty, directory)
        sid = service_sid(self.service)
        for path in (self.path, *self.private):
            undo.callback(_restore_acl, path, sddl := security.sddl_of(path))
            # CREATE is granted on the root of a drive, whose content must not inherit the entry.
            if self.access == Access.CREATE:
                security.set_dacl(path, f"{sddl}(A;;{self.access:#x};;;{sid})")
            else:
                security.grant(path, sid, self.access)


def _restore_acl(path: Path, sddl: str) -> None:
    if sys.platform == "win32":
        with suppress(OSError):
            security.set_dacl(path, sddl)


@contextmanager
def granted(grants: Sequence[Grant]) -> Iterator[ExitStack]:
    """Perform the grants, and yield a stack that reverts them if it is closed or the block fails.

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
    way, destination = (destination, *destination.absolute().parents), resolved(destination)
    if not is_local(destination):
        return
    for sid in map(service_sid, services_of(file)):
        with suppress(OSError, ExpectedError):
            if any(_may_have_linked(sid, ancestor) for ancestor in way):
                continue
            for tree in (destination, *directories_in(destination)):
                for path in _excluding(sid, _READ, tree, depth=0 if tree == destination else 1):
                    security.grant(path, sid, _READ)


# Planning


def services_of(file: Path) -> list[str]:
    """Return the names of the Windows services that serve a config. Blocking."""
    if sys.platform != "win32":
        return []
    config = resolved(file)
    return [
        service.name
        for service in services.installed_services()
        if resolved(service.config) == config
    ]


def directory_needs(directory: Path) -> Needs:
    """Return the access to request when a command names a directory that the server writes to."""
    return {directory: _MODIFY}


def image_needs(image: Path, parent: Path | None = None) -> Needs:
    """Return the access to request when a command names an image and, optionally, its parent."""
    needs: dict[Path, Access] = {}
    for file, access in ((parent, _READ), (image, _MODIFY)):
        if file is not None:
            linked = resolved(file).parent if is_link(file) else file.parent
            needs |= dict.fromkeys((file.parent, linked), access)
    return {**needs, **({parent: _READ} if parent else {}), image: _MODIFY}


def disc_needs(disc: Path) -> Needs:
    """Return the access to request when a command names an ISO file."""
    return dict.fromkeys(image_needs(disc), _READ)


def for_install(service: str, config: Config, file: Path) -> list[Grant]:
    """Return the grants that a service needs to serve a config. Blocking. Raises ExpectedError."""
    return _permitted(_lacking(service, config, _needs(config, file)), [resolved(file).parent])


def for_upgrade(
    service: str, config: Config, file: Path, warn: Callable[[str], None]
) -> list[Grant]:
    """Return the missing grants inside directories that the service already has. Blocking."""
    repairs = []
    for grant in _lacking(service, config, _needs(config, file)):
        if _allows(grant.path, grant.access, [service_sid(service)]):
            repairs.append(grant)
        else:
            _warn_of_withheld(grant, file, warn)
    return [
        repair for repair in repairs if not why_unfit(repair.path, repair.access, is_named=True)
    ]


def for_change(
    file: Path,
    saved: Config,
    new: Config,
    warn: Callable[[str], None],
    *,
    named: Needs | None,
    may_grant: bool = True,
) -> list[Grant]:
    """Return the grants that the config's service, if any, needs for the `named` paths in `new`.

    `named` has the paths in the command's arguments. It is None for a reload, which asks for all
    paths that the running config lacks. `saved` is the config in the file. Blocking. Raises
    ExpectedError for a path that cannot be granted, and GrantRequired without `may_grant` or
    elevation.
    """
    if named and may_grant and root_grants.applies_to(file):
        # Each parent image needs its own grant, because unlike on Windows, a file does not inherit
        # access from its directory.
        parents = (
            resolved(disk.differencing_of) for disk in new.disks.values() if disk.differencing_of
        )
        used = {**dict.fromkeys(parents, _READ), **_needs(new, file)}
        return [*_grants_of(root_grants.lacking(named, used), warn)]
    names = services_of(file)
    if sys.platform != "win32" or not names:
        return []
    running = running_config(file, saved.server.state_dir, saved)
    before, after = (
        requirements.writable_directories(config, file.parent) for config in (running, new)
    )
    for warning in _out_of_reach(after - before):
        warn(warning)
    old, needs = _needs(running, file), _needs(new, file)
    added = {
        path: access for path, access in needs.items() if access not in old.get(path, Access(0))
    }
    grants = []
    for name in names:
        if named is None:
            grants += _permitted(_lacking(name, new, added, needs), [])
            continue
        asked = _grant_named(name, new, {**named, _secrets(file): _MODIFY}, needs)
        for grant in _lacking(name, new, added, needs):
            if not any(grant.path.is_relative_to(asked_grant.path) for asked_grant in asked):
                _warn_of_withheld(grant, file, warn)
        grants += asked
    if may_grant and security.is_administrator():
        return grants
    for grant in grants:
        if not _has_access(grant.service, grant.path, grant.access):
            raise GrantRequired(
                f'service "{grant.service}" has no access to {grant.path}; to grant it, run this'
                " command as an administrator on the server"
            )
    return []


def _grants_of(steps: Iterable[debian_grants.Step], warn: Callable[[str], None]) -> Iterator[Grant]:
    for path, access, note in steps:
        if access:
            yield Grant(debian_service.NAME, path, access, note=note)
        else:
            warn(note)


def _grant_named(service: str, config: Config, named: Needs, needs: Needs) -> list[Grant]:
    """Return the grants for access that is both `named` and needed, if the service lacks it."""
    sid, real = service_sid(service), {path: resolved(path) for path in named}
    asked = {real[path]: named[path] & needs[real[path]] for path in named if real[path] in needs}
    outer = {parent for path in asked for parent in path.parents if parent in needs}
    held = {path: needs[path] for path in outer if _allows(path, needs[path], [sid])}
    grants = _permitted(_lacking(service, config, asked, held | asked), asked)
    for path in (path for path in named if any(real[path] == grant.path for grant in grants)):
        if any(_may_have_linked(sid, ancestor) for ancestor in (path, *path.absolute().parents)):
            raise ExpectedError(
                f'{path} leads to {real[path]} through a link that service "{service}" can change;'
                " if you mean that path, specify it directly"
            )
    return grants


def _may_have_linked(sid: str, path: Path) -> bool:
    if sys.platform != "win32" or not is_link(path):
        return False
    descriptors = (
        Descriptor.parse(security.sddl_of(checked_path)) for checked_path in (path, path.parent)
    )
    return any(
        sid == descriptor.owner or descriptor.rights.get(sid, 0) & WRITE
        for descriptor in descriptors
    )


def _warn_of_withheld(grant: Grant, file: Path, warn: Callable[[str], None]) -> None:
    if not _has_access(grant.service, grant.path, grant.access):
        command = command_line("service", "install", str(file), "--name", grant.service)
        warn(
            f'the config uses {grant.path}, to which service "{grant.service}" has no access; if'
            f" you have added that path, grant it with: {command}"
        )


def awaits_grants(response: ReloadResponse, grants: Sequence[Grant]) -> bool:
    """Return whether the server failed to preview a reload because it cannot read a file yet."""
    files = [grant for grant in grants if grant.access == _READ]
    return bool(files and response.problems and not response.changes)


def _needs(config: Config, file: Path) -> Needs:
    """Return the access that the service needs, by local path.

    Paths that do not exist are omitted, except for directories that the service writes to.
    """
    readable = requirements.parent_directories(config) | requirements.secret_files(config)
    needs = dict.fromkeys(filter(os.path.exists, readable), _READ)
    for disk in config.disks.values():  # an image that was moved keeps its old ACL
        image = image_path(disk.path, file.parent)
        if image is not None and os.path.isfile(image):
            needs[image] = _READ if disk.read_only else _MODIFY
    for directory in requirements.image_directories(config, file.parent):
        needs[directory] = Access.CREATE if grantable.is_root(directory) else _MODIFY
    needs |= dict.fromkeys(requirements.own_directories(config, file.parent), _MODIFY)
    if _secrets(file).is_dir():
        needs[_secrets(file)] = _MODIFY
    for directory in map(resolved, requirements.disk_folders(config)):
        # A directory that must not be granted is an error only once a disk is created in it. Until
        # then, it may just hold ISO files.
        if sys.platform != "win32":
            needs[directory] = needs.get(directory, Access(0)) | debian_grants.OPTIONAL_WRITE
        elif not why_unfit(directory, _MODIFY, is_named=True):
            needs[directory] = _MODIFY
    local: dict[Path, Access] = {}
    for path, access in needs.items():
        if is_local(real := resolved(path)):
            local[real] = local.get(real, Access(0)) | access
    return local


def _secrets(file: Path) -> Path:
    return secret_file(file, "any").parent


def _lacking(
    service: str, config: Config, needs: Needs, inherited: Needs | None = None
) -> list[Grant]:
    """Return the grants for `needs`, except those that follow from a grant in `inherited`."""
    sid, grants, inherited = service_sid(service), [], needs if inherited is None else inherited
    with_private_content = {config.server.state_dir, *requirements.backup_directories(config)}
    with_private_content = set(map(resolved, with_private_content))
    for path, access in sorted(needs.items()):
        outers = (parent for parent in path.parents if access in inherited.get(parent, Access(0)))
        outer = next(
            (outer_path for outer_path in outers if not grantable.is_root(outer_path)), None
        )
        private: tuple[Path, ...] = ()
        if path in with_private_content:
            found = _excluding(sid, access, path, depth=_BACKUP_DEPTH)
            private = tuple(found_path for found_path in found if found_path != path)
        if private or not _is_granted(sid, path, access, outer):
            grants.append(Grant(service, path, access, private))
    return grants


def _permitted(grants: Sequence[Grant], named: Collection[Path]) -> list[Grant]:
    """Return the grants that are safe. Raises ExpectedError if an unsafe one is needed."""
    permitted = []
    for grant in grants:
        if (what := why_unfit(grant.path, grant.access, is_named=grant.path in named)) is None:
            permitted.append(grant)
        elif not _has_access(grant.service, grant.path, grant.access):
            example = Path(grant.path.anchor, "iSCSI")
            raise ExpectedError(
                f"{grant.path}: the service cannot be given access to {what}; keep disks, backups"
                f" and the config in a dedicated directory, such as {example}"
            )
    return permitted


def _is_granted(sid: str, path: Path, access: Access, outer: Path | None) -> bool:
    """Return whether a path's ACL allows the service, or will inherit that from `outer`'s grant."""
    if _allows(path, access, [sid]):
        return True
    if outer is None:
        return False
    inside = [ancestor for ancestor in (path, *path.parents) if outer in ancestor.parents]
    inside = [inner for inner in inside if os.path.exists(inner)]
    if not inside or _allows(inside[0], access, [sid]):
        return True
    is_blocked = any(
        descriptor.is_protected for descriptor in filter(None, map(descriptor_of, inside))
    )
    return not is_blocked and not _allows(outer, access, [sid])


def _allows(path: Path, access: Access, sids: Sequence[str]) -> bool:
    descriptor = descriptor_of(path)
    return descriptor is not None and descriptor.allows(access, sids)


def _has_access(service: str, path: Path, access: Access) -> bool:
    """Return whether the service can use or create a path, directly or through its groups."""
    existing = next(
        (ancestor for ancestor in (path, *path.parents) if os.path.exists(ancestor)), path
    )
    return _allows(existing, access, [service_sid(service), *GROUPS_OF_A_SERVICE])


def _excluding(sid: str, access: Access, directory: Path, *, depth: int) -> Iterator[Path]:
    """Yield the private directories in a tree that lack the service's entry. Follows no links.

    They were created before the service had access to their parent, or by an older version.
    """
    if resolved(directory) != directory or (descriptor := descriptor_of(directory)) is None:
        return
    if descriptor.is_private and not descriptor.allows(access, [sid]):
        yield directory
    children = []
    with suppress(OSError), os.scandir(directory) as entries:
        children = [Path(entry.path) for entry in entries if depth and entry.is_dir()]
    for child in children:
        yield from _excluding(sid, access, child, depth=depth - 1)


# Warnings


def warnings_about(config: Config, file: Path) -> Iterator[str]:
    """Warn of directories that cannot be granted. Blocking."""
    if sys.platform != "win32":
        return
    yield from _out_of_reach(requirements.writable_directories(config, file.parent))


def _out_of_reach(directories: set[Path]) -> Iterator[str]:
    for directory in requirements.outermost(directories):
        if is_on_share(directory):
            yield (
                f"{directory} is on a network share: grant this computer's account access to it,"
                " and use a UNC path in the config, because services see no mapped drives"
            )
        elif not is_device(directory) and not is_local(directory):
            yield f"{directory}: the drive is missing; connect it and run `service install` again"
