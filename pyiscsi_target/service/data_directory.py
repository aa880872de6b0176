"""Creates or verifies the directory of a new service's config.

Whoever can change a config can read every disk and run commands as the service. Ordinary users can
create directories in ProgramData and in the root of a drive, so nothing found there is trusted.
"""

import os
from functools import partial
from pathlib import Path

from ..admin.control.config_detection import server_configs
from ..util.errors import ExpectedError
from ..util.files import is_link
from ..util.permissions import is_on_share, make_private_directory
from ..windows.sddl import REPLACE, WRITE, Access, service_sid
from .steps import Plan, Step
from .system import System, accounts_with

CONFIG_NAME = "config.toml"
_REMEDY = "choose a new directory with --data-dir"


def plan_data_directory(system: System, plan: Plan, directory: Path, name: str) -> Path:
    """Add the step that makes `directory` private, if it needs one. Return its config's path.

    The permissions of a directory that has contents are never changed, because others may rely on
    them.
    """
    sid = service_sid(name)
    _check_location(system, directory, sid)
    if not directory.exists() or not any(directory.iterdir()):
        verb = "restrict" if directory.exists() else "create"
        description = f"{verb} {directory}, with access only for administrators and the service"
        plan.steps.append(Step(description, partial(_create, system, directory, sid)))
        return directory / CONFIG_NAME
    _require_trusted(system, directory, sid)
    found = [directory / CONFIG_NAME]
    if not os.path.lexists(found[0]):
        found = server_configs(directory) or found
    if len(found) > 1:
        raise ExpectedError(f"{directory} has several configs; choose one with --config")
    if os.path.lexists(found[0]):
        _require_trusted(system, found[0], sid)
    if readers := accounts_with(system, Access.READ_DATA, directory, sid):
        plan.warnings.append(f"{directory} can be read by {readers}, and so can disks in it")
    return found[0]


def _check_location(system: System, directory: Path, sid: str) -> None:
    if is_on_share(directory) or directory == directory.parent:
        raise ExpectedError(f"{directory} is on a network share or is a whole drive; {_REMEDY}")
    if not os.path.isdir(directory.anchor):
        raise ExpectedError(f"there is no drive {directory.anchor}; {_REMEDY}")
    for path in (*reversed(directory.parents), directory):
        if is_link(path):
            raise ExpectedError(f"{path} is a link to {os.path.realpath(path)}; {_REMEDY}")
        if not path.exists():
            return
        if not path.is_dir():
            raise ExpectedError(f"{path} is not a directory; {_REMEDY}")
        # The permissions of an empty data directory are replaced, so only its owner matters.
        access = Access(0) if path == directory else REPLACE
        if accounts := accounts_with(system, access, path, sid):
            raise ExpectedError(
                f"{path} is controlled by {accounts}, who could replace the service's config;"
                f" {_REMEDY}, such as one directly below the root of an NTFS or ReFS drive"
            )


def _require_trusted(system: System, path: Path, sid: str) -> None:
    if is_link(path):
        raise ExpectedError(f"{path} is a link to {os.path.realpath(path)}; {_REMEDY}")
    if accounts := accounts_with(system, WRITE, path, sid):
        raise ExpectedError(
            f"{path} already has contents, which {accounts} can modify; {_REMEDY}, or, if you trust"
            " an existing config, specify it with --config"
        )


def _create(system: System, directory: Path, sid: str) -> None:
    for path in (*reversed(directory.parents), directory):
        if not path.exists():
            make_private_directory(path)
            if path != directory:
                system.restrict(path, sid)
    # Someone else may have created or filled the directory since this step was planned.
    _check_location(system, directory, sid)
    system.restrict(directory, sid)
    if is_link(directory) or any(directory.iterdir()):
        raise ExpectedError(f"{directory} was changed by another program; {_REMEDY}")
