"""Tells root what its command cannot do, or will do differently, as a service's user.

`inspect` runs as root, which can see why a path will be a problem. Everything else runs in the
unprivileged command, before it starts or when it is denied access. Nothing here grants anything.
"""

import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from logging import WARNING
from pathlib import Path

from ...linux.access_remedies import describe_user, has_owners, why_mount_is_private
from ...linux.accounts import Account, has_own_access
from ...linux.walk import UntrustedLink
from ...privileges.scopes import Scope, Use, resolve
from ...storage.base import StorageError
from ...storage.formats import ImageFormat, format_of
from ...storage.snapshot_names import snapshot_path
from ...util import os_errors
from ...util.errors import ErrorKind, ExpectedError
from ..common.config_file import is_file
from ..common.imports import program_directories
from ..common.output import inform
from .named_paths import Values, disks_or_files, named_paths

# These commands call fstat on open files, which a private FUSE mount denies to the service's user,
# even if root has opened the file.
_STORAGE_COMMANDS = ("backup", "backups", "disk", "restore", "schedule")


@dataclass(frozen=True, slots=True)
class RootCommand:
    """A command line, and what root does for it."""

    name: str
    values: Values
    account: Account
    is_packaged: bool
    scopes: Sequence[Scope]
    root_creates_files: bool
    """Whether root creates the files that the command names, even if the service's user could."""


@dataclass(frozen=True, slots=True)
class Findings:
    """What only root can find out about a command line."""

    obstacles: dict[Path, str]
    """The error message for each path with which root cannot help."""
    names_image: bool
    """Whether a disk is specified as a file instead of by its name in the config."""


def inspect(command: RootCommand) -> Findings:
    """Examine the arguments while this process is still root."""
    obstacles = {}
    for named in named_paths(command.name, command.values):
        try:
            resolve(named.path, command.account)
        except UntrustedLink as error:
            obstacles[named.path] = (
                f"{error.strerror}, so root does not follow it; if you trust the link, specify its"
                " target instead"
            )
        except OSError as error:
            obstacles[named.path] = f"{named.path}: {error.strerror}"
        except ValueError:  # a NUL character, which the command will report
            continue
    disks = disks_or_files(command.name, command.values) or []
    return Findings(obstacles, names_image=any(map(is_file, disks)))


def prepare(command: RootCommand, findings: Findings) -> None:
    """Check that the command can access its paths as the service's user, and print any warnings.

    This also installs the advice that later "Permission denied" errors get. Raises ExpectedError.
    """
    _warn_of_private_program(command.account)
    os_errors.prefer_advice(partial(_advice, command, findings))
    for named in named_paths(command.name, command.values):
        if command.name.split()[0] in _STORAGE_COMMANDS:
            _require_shared_mount(named.path, command.account)
        _require_access(named.path, findings.obstacles.get(named.path))
    for scope in command.scopes:
        if Use.WRITE in scope.use:
            with suppress(OSError, StorageError):  # the command will report the error
                _warn_of_new_owner(scope.path, command)


# What makes the command fail


def _warn_of_private_program(account: Account) -> None:
    """Warn if the account cannot read the program's modules, as with a copy in /root.

    Python imports some modules on demand, so the command may then fail at any point.
    """
    for directory in program_directories():
        if not has_own_access(directory, os.R_OK | os.X_OK):
            message = (
                f'warning: this command runs as user "{account.name}", and may fail because that'
                f" user cannot read {directory}; use the same installation as the service"
            )
            inform(WARNING, message)
            return


def _require_shared_mount(path: Path, account: Account) -> None:
    with suppress(ValueError):  # a NUL character
        if why := why_mount_is_private(path, account.user):
            raise _denied(f'{path}: this command runs as user "{account.name}", but {why}')


def _require_access(path: Path, obstacle: str | None) -> None:
    """Raise ExpectedError if the command cannot examine `path`, or cannot read it at all.

    `obstacle` is the reason why root cannot open the path for the command, or None if it can.
    """
    try:
        os.stat(path)
    except PermissionError as error:
        raise _denied(obstacle or f"{path}: {os_errors.reason(error)}") from None
    except OSError, ValueError:  # the command may be about to create the path
        return
    if obstacle is not None and not os.access(path, os.R_OK):
        raise _denied(obstacle)


def _denied(message: str) -> ExpectedError:
    return ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED)


# Files that get a different owner


def _warn_of_new_owner(image: Path, command: RootCommand) -> None:
    """Warn if the file that replaces or copies `image` will have a different owner.

    The command does not run as root, so it cannot give the new file to the old owner.
    """
    if not os.path.isfile(image) or not has_owners(image):
        return
    old = image.stat()
    new_owner = _owner_of_successor(image, command)
    if new_owner is None or new_owner == old.st_uid:
        return
    what, new_file = "the image that replaces it", image
    if command.name == "disk snapshot" and format_of(image) is ImageFormat.RAW:
        what, new_file = "its snapshot", _named_snapshot(image, command)
    chown = ["sudo", "chown", "-h", f"--from={new_owner}", f"{old.st_uid}:{old.st_gid}"]
    inform(
        WARNING,
        f"warning: {image} belongs to {describe_user(old.st_uid)}, but {what} will belong to"
        f" {describe_user(new_owner)}; to change that afterwards, run:"
        f" {shlex.join([*chown, str(new_file)])}",
    )


def _owner_of_successor(image: Path, command: RootCommand) -> int | None:
    """Return the ID of the user who will own the file that replaces or copies an image.

    Returns None if the command creates no such file.
    """
    if command.name in ("disk snapshot", "disk restore"):
        return _owner_of_new_files(image.parent, command)
    if command.name in ("disk convert", "disk create") and command.values.get("force"):
        return _owner_of_new_files(image.parent, command)
    if command.name == "disk delete-snapshot":
        from ...storage.images.orphans import parent_of  # slow: imports the image formats

        snapshot = _named_snapshot(image, command)
        # The image is merged into its parent snapshot, whose file then takes the image's name.
        if parent_of(image) == snapshot:
            return snapshot.stat().st_uid
    return None


def _named_snapshot(image: Path, command: RootCommand) -> Path:
    name = "".join(command.values["snapshot"])
    return snapshot_path(image, name)


def _owner_of_new_files(directory: Path, command: RootCommand) -> int:
    """Return who will own new files in `directory`: its owner, if root has to create them."""
    if command.root_creates_files or not has_own_access(directory, os.W_OK | os.X_OK):
        return directory.stat().st_uid
    return command.account.user


# Advice after a denial


def _advice(command: RootCommand, findings: Findings, file: Path) -> str | None:
    """Return the advice to append to "Permission denied", or None to use the standard advice."""
    if command.name == "backups list":  # this command prints its own advice
        return ""
    real = Path(os.path.realpath(file))
    may_be_parent = findings.names_image and file not in findings.obstacles
    if may_be_parent and _is_unnamed_image(real, command):
        directory = shlex.quote(str(real.parent))
        return (
            "; root opens only the paths that you specify, so if the image may use this parent,"
            f" add: --parent-folder {directory}"
        )
    runs_as = f'; this command runs as user "{command.account.name}"'
    if _is_detour(file, real):
        return f"{runs_as}, which cannot follow that path, so specify {real} instead"
    if command.is_packaged:
        return None
    return f"{runs_as}, and root opens only the paths that you specify, so give that user access"


def _is_unnamed_image(file: Path, command: RootCommand) -> bool:
    if format_of(file) is ImageFormat.RAW:
        return False
    return not any(scope.includes(file) for scope in command.scopes)


def _is_detour(path: Path, real: Path) -> bool:
    """Return whether the account can reach a file's real path, but not through `path`.

    An example is the path "../srv" in /root.
    """
    directory = real if os.path.isdir(real) else real.parent
    return has_own_access(directory, os.X_OK) and not has_own_access(path.parent, os.X_OK)
