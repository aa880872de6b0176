"""The alert for a served disk whose image or parents were moved, replaced or deleted.

Linux keeps a deleted file for as long as a process has it open, so it can be copied from /proc.
No command overwrites a file, so none does harm if it is run twice.
"""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from ....disks.disk import ServedDisk
from ....disks.lost_files import LostFile
from ....storage.images.orphans import listed
from ....util import shell
from ....util.remedy import Remedy
from ...control.command_line import command_line
from ...control.requests import describe_disks
from .alert import Alert

TRASH = shell.advice(posix="the trash", windows="the Recycle Bin")
_KEEP_RUNNING = "Do not stop the server, because it may have the only copy of the data."


def lost_file_alert(disk: ServedDisk, config_file: str) -> Alert:
    """Return the alert for a disk that has `lost_files`."""
    lost = disk.lost_files
    were, them = ("was", "it") if len(lost) == 1 else ("were", "them")
    text = (
        f"{listed([file.path for file in lost])} {were} moved, replaced or deleted. Disk"
        f' "{disk.name}" needs {them}, and would be lost if the server stopped now.'
    )
    if any(file.is_parent and file.moved_to == file.path for file in lost):
        text += " A parent was overwritten, so initiators may be reading wrong data."
        remedy = "Shut down the initiators. Copy the original file back, or restore a backup."
        command: Remedy | str | None = None
    elif sys.platform == "linux":
        remedy, command = _rescue(lost, config_file)
    else:
        remedy = (
            f"{_KEEP_RUNNING} Move {them} back, or restore {them} from {TRASH}. Otherwise, shut"
            " down the initiators of this disk, and save its data as a new disk:"
        )
        arguments = {"disk": disk.name, "name": f"{disk.name}-rescued", "no_target": True}
        command = Remedy("Save a copy", "clone", arguments, config_file)
    harm = "its file was moved, replaced or deleted"
    return Alert("disk_file_lost", text, remedy, command, disk=disk.name, harm=harm)


def with_joint_rescue(
    alerts: list[Alert], disks: Mapping[str, ServedDisk], config_file: str
) -> Iterator[Alert]:
    """Yield the alerts, with a single command for disks that cannot be rescued one at a time.

    A reload closes every disk whose image was replaced, even if it is meant for another disk.
    """
    rescuable = (one for one in alerts if one.kind == "disk_file_lost" and type(one.command) is str)
    candidates = (disks[str(alert.disk)] for alert in rescuable)
    group = [disk for disk in candidates if disk.is_replaced or _needs_reload(disk.lost_files)]
    if len(group) < 2 or not any(disk.is_replaced for disk in group):
        yield from alerts
        return
    first = group[0].name
    others = {disk.name for disk in group[1:]}
    remedy, command = _rescue([file for disk in group for file in disk.lost_files], config_file)
    for alert in alerts:
        if alert.kind == "disk_file_lost" and alert.disk == first:
            text = f"{alert.text} The command also rescues {describe_disks(sorted(others))}."
            yield replace(alert, text=text, remedy=remedy, command=command)
        elif alert.kind == "disk_file_lost" and alert.disk in others:
            yield replace(alert, remedy=f'Follow the alert of disk "{first}".', command=None)
        else:
            yield alert


def _needs_reload(lost: Sequence[LostFile]) -> bool:
    """Return whether an image must be copied, after which the server has to switch to the copy."""
    return any(not file.is_parent and file.moved_to is None for file in lost)


def _rescue(lost: Sequence[LostFile], config_file: str) -> tuple[str, str]:
    """Return the remedy, and the command that puts all of the files back."""
    # Images come last, so that they are copied immediately before the server switches to them.
    files = sorted({file.path: file for file in lost}.values(), key=lambda file: not file.is_parent)
    commands = [command for file in files for command in _commands_for(file)]
    images = [file for file in files if not file.is_parent]
    sentences = [_KEEP_RUNNING]
    if any(file.is_replaced for file in images):
        sentences.append("If you meant to serve the new image instead, reload the config.")
    elif any(file.moved_to is not None for file in images):
        sentences.append("If you meant to move the disk, correct `path` and reload the config.")
    if any(file.moved_to is not None and not file.has_directory for file in files):
        sentences.append("If the directory was renamed by mistake, just rename it back.")
    if any(file.is_replaced for file in files):
        sentences.append("The command renames a replacement instead of deleting it.")
    what = "the file" if len(files) == 1 else "the files"
    if _needs_reload(files):
        commands.append(command_line("reload", config_file, "--force"))
        sentences.append(f"Shut down the initiators, then copy {what} back and reload:")
    else:
        sentences.append(f"Put {what} back:")
    return " ".join(sentences), " && ".join(dict.fromkeys(commands))


def _commands_for(file: LostFile) -> Iterator[str]:
    source = f"/proc/{os.getpid()}/fd/{file.descriptor}"
    if not file.has_directory:
        yield shell.join(["mkdir", "-p", str(file.path.parent)])
    if file.spare_path is not None:
        if file.moved_to is None:  # after a reload, the descriptor may be another disk's
            yield f'test "$(stat -Lc %i {source})" = {file.inode}'
        yield shell.join(["mv", "-n", str(file.path), str(file.spare_path)])
    if file.moved_to is None:
        yield shell.join(["cp", "-p", "-n", source, str(file.path)])
        yield shell.join(["sync", "-f", str(file.path)])  # the server does not flush parents
    else:
        yield shell.join(["mv", "-n", str(file.moved_to), str(file.path)])
