"""What a healthy server has around it. A guard that refuses because of these is too strict."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.io_errors.lab import Lab
from tests.io_errors.scenarios import Scenario, Shell, Step
from tests.lifecycle.lab import NOBODY

_DIRECTORIES = "system disks extra vault vault/backups"
# These commands are refused next to a dead drive, which may have a child of the image.
_DESTROYS_IMAGES = re.compile(r"delete|merge|create .*--force|--keep \d|schedule run")
_FOREIGN_FILES = Shell(
    r"""
    ln -s nowhere.vhdx disks/unrelated-link.vhdx
    ln -s unrelated-loop.vhdx disks/unrelated-loop.vhdx
    ln -s nowhere.toml disks/unrelated-link.toml
    test ! -d vault/backups || ln -s nowhere vault/backups/latest
    printf 'QFI\373' >disks/unrelated-qcow2.vhdx
    printf vhdxfile >disks/unrelated-damaged.vhdx
    printf '[project]\n' >disks/pyproject.toml
    touch disks/unrelated-empty.vhd disks/unrelated-private.vhdx disks/unrelated-private.toml
    mkdir disks/unrelated-directory.vhdx
    """
)
_PRIVATE_FILES = Shell(
    f"""
    for directory in {_DIRECTORIES}; do
        test ! -d $directory || mkdir -m 0 $directory/lost+found
        test ! -d $directory || mkdir -m 0 "$directory/System Volume Information"
    done
    chmod 0 disks/unrelated-private.*
    chmod 311 ..
    """
)


def obstacles_for(scenario: Scenario) -> list[Step]:
    """Return the steps that add the obstacles. Run them in `removing_obstacles`."""
    steps: list[Step] = []
    if not scenario.command.startswith(("init", "backups restore-server")):  # these have no disks
        steps += [
            "disk create ../unrelated/unrelated.vhdx --size 2MiB",
            "disk attach ../unrelated/unrelated.vhdx --no-target",
            *(Lab.start_server, Lab.stop_server),
        ]
    if "backup new" in (scenario.changes or ""):  # a backup is related to every attached disk
        steps.append("disk detach unrelated")
    steps += [_FOREIGN_FILES, _PRIVATE_FILES]
    if scenario.command.startswith("backups restore-server"):  # it asks about each unknown image
        steps.append(Shell("find disks -type f -name 'unrelated-*.vhd*' -delete"))
    steps.append(_drop_privileges)
    if not _DESTROYS_IMAGES.search(scenario.command):
        steps.append(_kill_unrelated_drive)
    return steps


async def _drop_privileges(lab: Lab) -> None:
    if os.geteuid() == 0:
        lab.shell(f"chown -hR {NOBODY}:{NOBODY} .")
        lab.user = NOBODY


async def _kill_unrelated_drive(lab: Lab) -> None:
    lab.dead_drive = "unrelated"


@contextmanager
def removing_obstacles(lab: Lab) -> Iterator[None]:
    """Undo what loading another lab would not."""
    try:
        yield
    finally:
        lab.user, lab.dead_drive = 0, None
        lab.shell("chmod -R u+rwX ..; chmod 755 ..")
