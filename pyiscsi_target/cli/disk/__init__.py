"""`pyiscsi-target disk`: the group of commands for disk images."""

import logging
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import click

from ..actions import add_commands
from ..group import Group
from .deprecated import import_
from .identity import new_identity
from .images import check, compact, convert, create, info, merge, repair
from .snapshots import snapshots


@click.group(cls=Group)
@click.pass_context
def disk(context: click.Context) -> None:
    """Work with disk images: VHD, VHDX and raw files.

    The image must not be in use, with two exceptions: `attach`, `detach`, `resize` and the snapshot
    commands also work on the disks of a running server (--config), and `info` and `check` only need
    that nobody writes to the image.
    """
    # Without a handler, Python prints the log on stderr. The commands say the same.
    logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())
    context.with_resource(_signals_as_ctrl_c())


for command in (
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
    """Let SIGTERM and SIGHUP end a command as Ctrl-C does, so that it cleans up."""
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
