"""`pyiscsi-target backup`: back up a server."""

import logging
import os
from collections.abc import Iterator

import click

from ..admin.actions.backups.backup import BackUp
from ..backup.destination import require_no_pasted_option
from ..util.errors import UsageError
from .common.actions import command_of

# Without a handler, Python would print log events that repeat the command's own messages.
logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())

_BACKUPS_COMMANDS = (
    "list",
    "verify",
    "delete",
    "accept",
    "forget",
    "restore",
    "restore-identity",
    "restore-server",
)


class _BackupCommand(click.Command):
    """Keeps `backup` from taking a mistyped option or `backups` subcommand as its destination."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:
            for word in self._arguments(args):
                require_no_pasted_option(word)
                if word in _BACKUPS_COMMANDS and not os.path.exists(word) and "--help" not in args:
                    raise UsageError(
                        f"did you mean `pyiscsi-target backups {word}`? To back up to a new"
                        f' directory with this name, write "./{word}"'
                    )
        return super().parse_args(ctx, args)

    def _arguments(self, words: list[str]) -> Iterator[str]:
        """Yield the words that are not the value of an option."""
        options = [param for param in self.params if isinstance(param, click.Option)]
        with_value = {name for option in options if not option.is_flag for name in option.opts}
        for previous, word in zip(("", *words), words, strict=False):
            if previous not in with_value:
                yield word


_generated = command_of(BackUp)
backup = _BackupCommand(
    _generated.name,
    callback=_generated.callback,
    params=_generated.params,
    help=_generated.help,
    short_help=_generated.short_help,
)
