"""The alert for a served disk whose image or parents were moved, replaced or deleted.

Linux keeps a deleted file for as long as a process has it open, so it can be copied from /proc.
No command overwrites a file, so none does harm if it is run twice.
"""

import os
import sys
from collections.abc import Iterator, Sequence

from ....disks.disk import ServedDisk
from ....disks.lost_files import LostFile
from ....storage.images.orphans import listed
from ....util import shell
from ....util.remedy import Remedy
from ...control.command_line import command_line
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


def _rescue(lost: Sequence[LostFile], config_file: str) -> tuple[str, str]:
    """Return the remedy, and the command that puts all of the files back."""
    # The image comes last, so that it is copied immediately before the server switches to it.
    commands = [command for file in reversed(lost) for command in _commands_for(file)]
    sentences = [_KEEP_RUNNING]
    for file in lost:
        if file.is_parent:
            continue
        if file.is_replaced:
            sentences.append("If you meant to serve the new image instead, reload the config.")
        elif file.moved_to is not None:
            sentences.append("If you meant to move the disk, correct `path` and reload the config.")
    if any(file.is_replaced for file in lost):
        sentences.append("Each replacement will be kept, with a suffix such as .~1~.")
    what = "the file" if len(lost) == 1 else "the files"
    if all(file.is_parent or file.moved_to for file in lost):
        sentences.append(f"Put {what} back:")
    else:
        commands.append(command_line("reload", config_file, "--force"))
        sentences.append(
            f"Shut down the initiators of this disk, then copy {what} back and reopen the disk:"
        )
    return " ".join(sentences), " && ".join(dict.fromkeys(commands))


def _commands_for(file: LostFile) -> Iterator[str]:
    if not file.has_directory:
        yield shell.join(["mkdir", "-p", str(file.path.parent)])
    keeps = "--backup=numbered" if file.is_replaced else "-n"
    if file.moved_to is not None:
        yield shell.join(["mv", keeps, str(file.moved_to), str(file.path)])
    else:
        source = f"/proc/{os.getpid()}/fd/{file.descriptor}"
        yield shell.join(["cp", "-p", keeps, source, str(file.path)])
