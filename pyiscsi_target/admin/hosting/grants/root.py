"""Lets a command that runs as the Debian package's user ask its root parent for grants.

The parent plans and performs them with `debian`, but only for the paths in its own command
line. See the package `privileges`.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from ....linux import debian_service
from ....linux.accounts import Account
from ....privileges.channel import Declined, Operations, ask_root, has_root_parent
from ....privileges.scopes import Scope, Use
from ....util.errors import ErrorKind, ExpectedError
from ....windows.sddl import Access
from . import backups as backup_grants
from . import debian as debian_grants
from .debian import Step
from .grantable import resolved

_Needs = Mapping[Path, Access]


# The command


def applies_to(file: Path) -> bool:
    """Return whether root has started this command for the config of the package's service."""
    return has_root_parent() and debian_service.serves(file)


def lacking(named: _Needs, needs: _Needs) -> list[Step]:
    """Ask the root parent to plan the missing grants. See `debian.lacking`."""
    steps = ask_root("plan_grants", _as_json(named), _as_json(needs))
    return [Step(Path(path), Access(access), note) for path, access, note in steps]


def perform(step: Step, undo: ExitStack) -> None:
    """Ask the root parent to perform a planned grant. See `debian.perform`."""
    undo.callback(ask_root, "revert_grant", str(step.path))
    ask_root("grant", str(step.path), step.access)


def _as_json(needs: _Needs) -> dict[str, int]:
    return {str(path.absolute()): access for path, access in needs.items()}


# The command's root parent


class RootGrants:
    """Plans and performs a command's grants in its root parent, as far as the `scopes` permit.

    `arguments` are the paths on the command line, including those that have no scope because they
    lead through a link.
    """

    def __init__(
        self, arguments: Sequence[Path], scopes: Sequence[Scope], account: Account
    ) -> None:
        self._account = account
        self._arguments = {Path(os.path.abspath(path)) for path in arguments}
        self._scopes = [scope for scope in scopes if Use.GRANT in scope.use]
        self._planned: dict[tuple[str, int], Callable[[ExitStack], None]] = {}
        self._undo: dict[str, ExitStack] = {}

    def operations(self) -> Operations:
        return {"plan_grants": self._plan, "grant": self._grant, "revert_grant": self._revert}

    def _plan(self, named: dict[str, int], needs: dict[str, int]) -> list[tuple[str, int, str]]:
        asked = {}
        for path, access in _from_json(named).items():
            if most := self._most_access(resolved(path)):
                asked[path] = access & most
            elif path in self._arguments:
                # This path leads through a link. That is an error below, but only if the service
                # lacks the access.
                asked[path] = access
        needed = _from_json(needs)
        steps = [*debian_grants.lacking(asked, needed)]
        for step in steps:
            if step.access not in self._most_access(step.path):
                message = (
                    f"{step.path}: is not granted, because the command names it only through a link"
                    " that the service can change; if you mean that path, specify it directly"
                )
                raise ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED)
        for step in steps:
            if step.access:
                self._planned[str(step.path), step.access] = partial(debian_grants.perform, step)
        for path, access in asked.items():
            if access == needed.get(resolved(path)) == Access.MODIFY:
                steps += self._plan_backups(resolved(path))
        return [(str(step.path), step.access, step.note) for step in steps]

    def _plan_backups(self, directory: Path) -> list[Step]:
        if not any(
            Use.GIVE_BACKUPS in scope.use and scope.path == directory for scope in self._scopes
        ):
            return []
        steps = backup_grants.plan(directory, self._account)
        for step in steps:
            hand_over = partial(backup_grants.perform, step, self._account)
            self._planned[str(step.path), step.access] = hand_over
        return steps

    def _most_access(self, path: Path) -> Access:
        """Return the most access that the scopes permit for a resolved path."""
        most = Access(0)
        for scope in self._scopes:
            is_entry = path.parent == scope.directory and scope.includes(path)
            if Use.WRITE in scope.use and (is_entry or path == scope.directory):
                return Access.MODIFY
            if is_entry:
                most = Access.READ_AND_EXECUTE
        return most

    def _grant(self, path: str, access: int) -> None:
        if (path, access) not in self._planned:
            raise Declined
        self._planned[path, access](self._undo.setdefault(path, ExitStack()))

    def _revert(self, path: str) -> None:
        self._undo.pop(path, ExitStack()).close()


def _from_json(needs: dict[str, int]) -> _Needs:
    if not set(needs.values()) <= {Access.READ_AND_EXECUTE, Access.CREATE, Access.MODIFY}:
        raise Declined
    return {Path(os.path.abspath(path)): Access(access) for path, access in needs.items()}
