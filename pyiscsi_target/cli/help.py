"""`pyiscsi-target help`: the same as --help."""

import click

from .common.output import echo


@click.command()
@click.argument("names", metavar="[COMMAND]...", nargs=-1)
@click.pass_context
def help(context: click.Context, names: tuple[str, ...]) -> None:
    """Show the help of COMMAND, such as `disk add`, or list all commands."""
    current = context.find_root()
    for name in names:
        group = current.command
        if not isinstance(group, click.Group):
            current.fail(f"{current.info_name!r} has no subcommand {name!r}")
        _, command, _ = group.resolve_command(current, [name])
        assert command is not None
        current = click.Context(command, current, name, **command.context_settings)
    for line in current.get_help().splitlines():
        echo(line)
