"""What root may do for a command because of one path in its arguments."""

import os
import re
import stat
from dataclasses import dataclass
from enum import Flag, auto
from pathlib import Path

from ..linux.accounts import Account
from ..linux.walk import walk


class Use(Flag):
    """What a command does with a path, besides reading it."""

    READ = 0
    WRITE = auto()
    GRANT = auto()
    """The server will use the path, so the service may be granted access to it."""
    GIVE_DIRECTORY = auto()
    """If the command creates the directory, the service becomes its owner."""
    GIVE_FILES = auto()
    """The service becomes the owner of new entries, which otherwise get their directory's owner."""
    GIVE_BACKUPS = auto()
    """The service becomes the owner of the backups that root has made in the directory."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The paths that root may use because of one argument: a directory and some of its entries."""

    path: Path
    """The argument with its links resolved. It is `directory`, or a file in it."""
    directory: Path
    entries: re.Pattern[str]
    """Matches the paths in the scope, relative to `directory`."""
    use: Use
    trail: frozenset[Path]
    """The directories and links that lead to `path`, whether they exist or not."""
    base: Path
    """`directory` if it existed when the command started, or else its nearest ancestor that did."""
    is_public: bool
    """Whether every user can create files in `base`, as in /tmp."""

    def includes(self, path: Path) -> bool:
        """Return whether a resolved path matches the scope's `entries`."""
        if path == self.directory or not path.is_relative_to(self.directory):
            return False
        return self.entries.fullmatch(str(path.relative_to(self.directory))) is not None

    def leads_through(self, directory: Path) -> bool:
        """Return whether a directory is `base`, `self.directory` or one between them."""
        return directory.is_relative_to(self.base) and self.directory.is_relative_to(directory)


def resolve(path: Path, account: Account) -> Path:
    """Return a path with its links resolved. Raises UntrustedLink, or another OSError."""
    with walk(path, account) as reached:
        return reached.path.joinpath(*reached.missing)


def scope_of(given: Path, account: Account, entries: str, use: Use, *, is_file: bool) -> Scope:
    """Return the scope of the path argument `given`. Raises OSError.

    The scope's directory is `given` itself, or with `is_file`, the directory that contains it.
    """
    with walk(given, account) as reached:
        path = reached.path.joinpath(*reached.missing)
        trail = reached.trail | {path, *path.parents}
    directory = path.parent if is_file else path
    with walk(directory, account) as base:
        is_public = bool(os.fstat(base.descriptor).st_mode & stat.S_IWOTH)
    pattern = re.compile(entries, re.DOTALL)
    return Scope(path, directory, pattern, use, trail, base.path, is_public)
