"""`pyiscsi-target disk`: manage disks, snapshots and image files."""

import logging
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import click

from ...admin.actions.disks.attach import Attach
from ..common.actions import add_commands, command_of
from ..common.group import Group
from ..common.output import echo
from .identity import new_identity
from .images import check, compact, convert, create, info, merge, repair
from .listing import disk_list
from .snapshots import snapshots

_SECTIONS = {
    "Disk Commands": (
        "list",
        "add",
        "attach",
        "change-disc",
        "map",
        "unmap",
        "clone",
        "resize",
        "rename",
        "describe",
        "change",
        "detach",
        "delete-image",
        "accept-device",
        "new-identity",
    ),
    "Snapshot Commands": ("snapshot", "snapshots", "change-snapshot", "restore", "delete-snapshot"),
    "Image File Commands": ("create", "info", "convert", "check", "repair", "compact", "merge"),
}


@click.group(cls=Group, sections=_SECTIONS)
@click.pass_context
def disk(context: click.Context) -> None:
    """Manage disks, snapshots and image files (VHDX, VHD and raw).

    DISK is the name of a disk in the config, or an image file. If it could be either, it is the
    file, unless you specify the config.

    The commands for disks and snapshots work while the server is running, except for `rename` and
    `new-identity`. The commands for image files require that the image is not in use; `info` and
    `check` only require that nothing is writing to it.
    """
    # Without a handler, Python would print the log to stderr and duplicate the commands' output.
    logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())
    context.with_resource(_signals_as_ctrl_c())


_attach = command_of(Attach)


@click.command("import", params=_attach.params, hidden=True)
@click.pass_context
def import_(context: click.Context, /, **arguments: object) -> None:
    """The deprecated name of `disk attach`."""
    echo("warning: `disk import` has been renamed to `disk attach`", err=True)
    context.invoke(_attach, **arguments)


for command in (
    disk_list,
    create,
    info,
    convert,
    check,
    repair,
    compact,
    merge,
    new_identity,
    snapshots,
    import_,
):
    disk.add_command(command)
add_commands(disk)


@contextmanager
def _signals_as_ctrl_c() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that an interrupted command cleans up."""
    if threading.current_thread() is not threading.main_thread():
        yield  # Python handles signals in the main thread only
        return
    signals = [getattr(signal, name) for name in ("SIGTERM", "SIGHUP") if hasattr(signal, name)]
    before = {
        number: signal.signal(number, signal.default_int_handler)
        for number in signals
        if signal.getsignal(number) is not signal.SIG_IGN  # as set by `nohup`
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
