"""Recovery instructions for a disk whose file was moved or deleted while it was being served.

Linux keeps a deleted file for as long as a process has it open, and it can be copied from /proc.
"""

import os

from ...disks.disk import ServedDisk
from ..command_line import command_line, quote

_DELETED = " (deleted)"  # the suffix that proc(5) adds to the link


def rescue(disk: ServedDisk, config_file: str) -> tuple[str, str | None]:
    """Return the remedy, and its shell command if there is one."""
    path, descriptor = disk.path, disk.store and disk.store.locked_fd
    try:
        now = os.readlink(f"/proc/self/fd/{descriptor}")
    except OSError:  # not Linux, or the disk is read-only
        return (
            f"Move it back to {path}, or copy the data from an initiator before the server stops.",
            None,
        )
    old = quote(str(path))
    if not now.endswith(_DELETED):
        return "Move it back:", f"mv -n {quote(now)} {old}"
    copy = f"cp -p /proc/{os.getpid()}/fd/{descriptor}"
    if disk.is_replaced:
        return (
            f"A different file is now at {path}. Shut down the initiators of this disk, and save"
            " its data before the server stops:",
            f"{copy} {quote(f'{path}.rescued')}",
        )
    return (
        "Do not stop the server, because it has the only copy of the data. Shut down the"
        " initiators of this disk, then copy the file back and switch the server to the copy:",
        f"{copy} {old} && {command_line('reload', config_file, '--force')}",
    )
