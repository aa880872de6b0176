"""Command groups: imports on demand, help sections, related commands, and suggestions."""

from collections.abc import Mapping, MutableMapping
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

_SUGGESTIONS = {
    "add": "disk add",
    "admit": "allow",
    "attach": "disk attach",
    "clone": "disk clone",
    "create": "disk create",
    "detach": "disk detach",
    "disks": "disk list",
    "initiators": "initiator list",
    "jobs": "schedule list",
    "list": "target list",
    "log": "events",
    "logs": "events",
    "password": "target secret",
    "resize": "disk resize",
    "run": "serve",
    "snapshot": "disk snapshot",
    "snapshots": "disk snapshots",
    "start": "serve",
    "targets": "target list",
    "version": "--version",
    "backups schedule": "schedule add",
    "config": "settings list",
    "disk set": "disk change",
    "settings set": "settings change",
    "disk copy": "disk clone",
    "disk delete": "disk detach",
    "disk expand": "disk resize",
    "disk extend": "disk resize",
    "disk grow": "disk resize",
    "disk remove": "disk detach",
    "disk rollback": "disk restore",
    "initiator add": "allow",
    "initiator allow": "allow",
    "initiator deny": "deny",
    "initiator remove": "deny",
    "schedule create": "schedule add",
    "schedule delete": "schedule remove",
    "target set": "target change",
    "target rename": "target change",
    "target chap": "target secret",
    "target create": "target add",
    "target delete": "target remove",
    "target password": "target secret",
}
_COMPLETION_ADVICE = (
    "to enable tab completion, add this line to ~/.bashrc (or with zsh_source, to ~/.zshrc):\n"
    'eval "$(_PYISCSI_TARGET_COMPLETE=bash_source pyiscsi-target)"'
)

# Groups of commands that are easily confused. The help of each command ends with its group.
_RELATED = (
    {
        "disk add": "Create a new disk and serve it.",
        "disk attach": "Serve an existing image file or device.",
        "disk create": "Create an image file, but do not serve it.",
    },
    {
        "disk restore": "Revert disks to a snapshot.",
        "backups restore": "Restore disks of this server from a backup.",
        "backups restore-server": "Recover a lost server, and keep what has survived.",
        "backups restore-identity": "Restore lost serial numbers and WWNs, but no data.",
        "restore": "Write a backup to a new directory, as a separate server.",
    },
)


def prepare(command: click.Command, name: str) -> None:
    """Finish a command that was just imported, and its subcommands. `name` is its full name.

    Its help gets the related commands, and its choices accept any letter case.
    """
    for related in _RELATED:
        if name in related:
            width = max(map(len, related))
            rows = (f"  {other:{width}}  {text}" for other, text in related.items())
            command.epilog = "\n".join(("\b", "Related commands:", *rows))
    for param in command.params:
        if isinstance(param.type, click.Choice):
            param.type.case_sensitive = False
    subcommands = command.loaded if isinstance(command, Group) else getattr(command, "commands", {})
    for inner, subcommand in subcommands.items():
        prepare(subcommand, f"{name} {inner}")


def overridden_options(command: click.Command, args: list[str]) -> list[str]:
    """Return the options that take one value but have several in `args`. click uses the last."""
    if isinstance(command, click.Group) and args:
        subcommand = command.get_command(click.Context(command), args[0])
        if subcommand is not None:
            return overridden_options(subcommand, args[1:])
    options = [param for param in command.params if isinstance(param, click.Option)]
    probe = click.Command(
        None,
        params=[
            click.Option([f"o{index}", *option.opts, *option.secondary_opts], is_flag=True)
            if option.is_flag or option.count
            else click.Option([f"o{index}", *option.opts], multiple=True, nargs=option.nargs)
            for index, option in enumerate(options)
        ],
    )
    context = click.Context(probe, resilient_parsing=True, ignore_unknown_options=True)
    given = probe.make_parser(context).parse_args([*args])[0]
    return [
        max(option.opts, key=len)
        for index, option in enumerate(options)
        if not (option.multiple or option.is_flag or option.count)
        and len({*given.get(f"o{index}", ())}) > 1
    ]


def _import_command(definition: str) -> click.Command:
    """Import `MODULE:NAME` from this package. If it is an action, build its command."""
    found = resolve_name(f"pyiscsi_target.{definition}")
    if isinstance(found, click.Command):
        return found
    from .actions import command_of  # other commands do not need the actions

    return command_of(found)


class Group(click.Group):
    """A group that suggests the right command when it is given an unknown one.

    `sections` maps the headings of its help to the names and summaries of the commands under them,
    so that help and tab completion import no command. `on_demand` maps more names to a command or
    an action, as `MODULE:NAME`, which is imported when it is used.
    """

    def __init__(
        self,
        *args: Any,
        sections: Mapping[str, Mapping[str, str]] | None = None,
        on_demand: Mapping[str, str] | None = None,
        **extra: Any,
    ) -> None:
        super().__init__(*args, **extra)
        self.sections = sections or {}
        self.summaries = {
            name: summary for section in self.sections.values() for name, summary in section.items()
        }
        self._on_demand = on_demand or {}

    @property
    def commands(self) -> MutableMapping[str, click.Command]:
        self.import_all()
        return self.loaded

    @commands.setter
    def commands(self, commands: MutableMapping[str, click.Command]) -> None:
        self.loaded = commands

    def import_all(self) -> None:
        """Import the subcommands that have not been used yet."""
        for name in self._on_demand:
            self._import(name)

    def _import(self, name: str) -> None:
        if name in self._on_demand and name not in self.loaded:
            command = _import_command(self._on_demand[name])
            prepare(command, f"{self.name} {name}")
            self.loaded[name] = command

    def add_command(self, cmd: click.Command, name: str | None = None) -> None:
        # The inherited method would read `commands`, which imports every subcommand.
        self.loaded[str(name or cmd.name)] = cmd

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        self._import(cmd_name)
        return self.loaded.get(cmd_name)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if not self.sections:
            super().format_commands(ctx, formatter)
            return
        width = max(map(len, self.summaries))  # align the columns of all sections
        for heading, section in self.sections.items():
            rows = [(f"{name:{width}}", summary) for name, summary in section.items()]
            with formatter.section(heading):
                formatter.write_dl(rows)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        if not self.sections or incomplete.startswith("-"):
            return super().shell_complete(ctx, incomplete)
        return [
            CompletionItem(name, help=summary)
            for name, summary in self.summaries.items()
            if name.startswith(incomplete)
        ]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name != "--config":
                raise
            example = "pyiscsi-target disk list --config FILE"
            ctx.fail(f"--config belongs after the whole command, as in `{example}`")

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        group = "" if ctx.parent is None else f"{self.name} "
        if self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing:
            typed = group + args[0]
            if typed.lower() == "completion":
                ctx.fail(f"No such command {typed!r}; {_COMPLETION_ADVICE}")
            if suggestion := _SUGGESTIONS.get(typed.lower()):
                ctx.fail(f"No such command {typed!r}; use: pyiscsi-target {suggestion}")
        return super().resolve_command(ctx, args)
