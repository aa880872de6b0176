"""`pyiscsi-target restore`: restore a server from a backup."""

import logging
import sys
from collections.abc import Sequence

import click

from ..admin.actions.backups.twins import inherit_backups, require_unambiguous
from ..admin.control.command_line import command_line
from ..admin.hosting.file_advice import space_limit_warnings
from ..backup.destination import Backup, local_directory
from ..backup.manifest import CONFIG
from ..backup.originals import is_original
from ..backup.restore.server import RestoreOptions
from ..backup.restore.server import restore as restore_server
from ..config.load import load_config
from ..config.messages import spell
from ..util.errors import ExpectedError, UsageError
from ..util.files import is_dir
from .common.options import PORTAL
from .common.output import echo, inform, progress_bar
from .common.results import add_result, json_result

# Without a handler, Python would print log events that repeat the command's own messages.
logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())

_QUESTION = """\
The restored disks keep their serial numbers, WWNs and reservations. If a host can see both them and
the old disks, it treats them as two paths to one disk and corrupts the data.
Are all hosts shut down, and will the old server never start again?"""


@click.command()
@click.argument("folder", type=click.Path(file_okay=False))
@click.argument("into", type=click.Path(file_okay=False), default=".")
@click.option(
    "--as-copy",
    is_flag=True,
    help="Use new target names and WWNs, so that the copy can run next to the old server.",
)
@click.option(
    "--portal",
    "portals",
    type=PORTAL,
    multiple=True,
    metavar="HOST:PORT",
    help="Address to listen on. Can be repeated.  [default: the old addresses]",
)
@click.option("--disk", "disks", multiple=True, help="Restore only this disk. Can be repeated.")
@click.option(
    "--original-format", is_flag=True, help="Restore VHD and VHDX disks as such, not as raw images."
)
@click.option("--damaged", is_flag=True, help="If no backup is intact, restore damaged disks too.")
@click.option(
    "--force", is_flag=True, help=f"Move an existing {CONFIG} away, with its state and disks."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--dry-run", is_flag=True, help="Make all checks and read the backup, but restore nothing."
)
@json_result
def restore(
    folder: str,
    into: str,
    as_copy: bool,
    portals: Sequence[str],
    disks: Sequence[str],
    original_format: bool,
    damaged: bool,
    force: bool,
    yes: bool,
    dry_run: bool,
) -> None:
    """Write a backup in FOLDER as a separate server to INTO, by default the current directory.

    To recover a lost server, use `backups restore-server` instead. It keeps the images that have
    survived, and does not trust the programs and paths in the backup's config.

    FOLDER is a single backup, or a destination, whose newest complete and intact backup is used.
    If there is none, the intact disks of the best one are restored, and the exit status is 1.
    A backup whose targets or secrets are outdated is used only if FOLDER specifies it, and a target
    that has had CHAP enabled since is left disabled. Nothing is overwritten. Backups do not include
    snapshots.

    To restore disks of an existing server, use `backups restore`.
    """
    source, directory = local_directory(folder), local_directory(into)
    if not is_dir(source):
        raise click.BadParameter(f"Directory {folder!r} does not exist.", param_hint="FOLDER")
    if any(map(is_original, directory.resolve().parents)):
        message = "is inside a backup, and would be deleted with it; use another directory"
        raise UsageError(f"{directory}: {message}")
    require_unambiguous(None, source)
    if not (yes or as_copy or dry_run):
        click.confirm(_QUESTION, abort=True, err=True)
    options = RestoreOptions(
        directory, as_copy, portals, force, disks, original_format, damaged, dry_run
    )
    with progress_bar("restoring") as progress:
        restored = restore_server(source, options, inform, progress)
    add_result(
        config=directory / CONFIG,
        backup=restored.backup,
        disks=[*restored.disks],
        problems=[*restored.problems],
        newer_copies={disk: str(backup) for disk, backup in restored.newer_copies.items()},
    )
    for disk, backup in restored.newer_copies.items():
        command = command_line("backups", "restore", str(directory / CONFIG), str(backup), disk)
        inform(logging.WARNING, f'Disk "{disk}" has a newer copy. To use it, run: {command}')
    for problem in restored.problems:
        inform(logging.ERROR, f"{restored.backup}: {problem}")
    if dry_run:
        echo(f"{directory / CONFIG} will be restored from {restored.backup}.")
        echo("This was a dry run; nothing was changed.")
    else:
        config = load_config(directory / CONFIG)
        if not as_copy:
            inherit_backups(config, [Backup.load(restored.backup)])
        for key, why in space_limit_warnings(config, directory):
            inform(logging.WARNING, f"{spell(key)}: {why}.")
        echo(f"Restored {directory / CONFIG} from {restored.backup}. To start the server, run:")
        echo(command_line("serve", str(directory / CONFIG)))
    if restored.problems:
        sys.exit(ExpectedError.exit_status)
