"""Makes commands of the actions in `admin/actions`, and runs them."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeVar, get_args, get_origin

import click
from pydantic import ValidationError
from pydantic.fields import FieldInfo

from ..admin.actions.action import (
    Action,
    Flags,
    Value,
    fields_of,
    has_config_option,
    marked,
    option_of,
)
from ..admin.actions.all import ACTIONS
from ..admin.actions.context import ActionContext
from ..admin.actions.image_files import ImageFiles
from ..admin.control import ControlError, Json
from ..admin.validation import first_mistake
from .config_file import config_argument, config_here, config_option
from .options import Parsed, parent_folders_option
from .output import print_table, progress_bar, say, tell

EXIT_REFUSED = 1

Decorator = Callable[[Any], Any]
T = TypeVar("T", bound=Action)

dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Only print what would change, and who would notice it."
)


def command_of(action: type[Action]) -> click.Command:
    """The command of an action: its fields are arguments and options."""

    def run(
        config: Path | None, dry_run: bool, parent_folders: tuple[Path, ...] = (), **given: Any
    ) -> None:
        wanted = make(action, given)
        disks = given.get("disks") or [given.get("disk", "")]
        if (config := config or config_here(disks)) is not None:
            site = ActionContext(config, None, parent_folders, dry_run, tell, progress_bar)
        else:
            site = ImageFiles(Path(), None, parent_folders, dry_run, tell, names=disks)
        run_action(wanted, site)

    arguments: list[Decorator] = []
    options: list[Decorator] = []
    for name, field in fields_of(action):
        (arguments if option_of(name, field) is None else options).extend(_parameters(name, field))
    if action.takes_files:
        text = "DISK is the name of a disk in this config. Its server may be running."
        arguments.append(config_option(text, required=False))
        options.append(parent_folders_option)
    elif has_config_option(action):
        text = "The config to change. Its server may be running."
        arguments.append(config_option(text, required=True))
    else:
        arguments.insert(0, config_argument)
    for decorate in reversed([*arguments, *options, dry_run_option]):
        run = decorate(run)
    name = action.command.split()[-1]
    return click.command(name, help=action.__doc__, short_help=action.summary)(run)


def add_commands(group: click.Group) -> None:
    """Give a group the commands of its actions."""
    for action in ACTIONS:
        if action.command.startswith(f"{group.name} "):
            group.add_command(command_of(action))


def _parameters(name: str, field: FieldInfo) -> Iterator[Decorator]:
    """The argument or the options for a field."""
    if (flags := marked(field, Flags)) is not None:
        for flag, text in flags.options.values():
            yield click.option(flag, is_flag=True, help=text)
        return
    is_list = get_origin(field.annotation) is tuple
    kind, option = _type(field), option_of(name, field)
    if option is None:
        metavar = f"{name.removesuffix('s').upper()}..." if is_list else None
        nargs = -1 if is_list else 1
        yield click.argument(name, type=kind, required=True, nargs=nargs, metavar=metavar)
    elif field.annotation is bool:
        yield click.option(option, is_flag=True, help=field.description)
    else:
        yield click.option(option, type=kind, multiple=is_list, help=field.description)


def _type(field: FieldInfo) -> Any:
    kind = next(iter(get_args(field.annotation)), field.annotation)  # of `... | None`
    if (value := marked(field, Value)) is not None:
        return Parsed(value.name, value.check, value.doubt)
    if get_origin(kind) is Literal:
        return click.Choice(get_args(kind))
    return click.INT if kind is int else None


def make(action: type[T], given: Mapping[str, Any]) -> T:
    """The action with what a command was given. Raises UsageError."""
    values = {name: value for name, value in given.items() if value is not None}
    for name, field in fields_of(action):
        if (flags := marked(field, Flags)) is not None:
            chosen = {
                value: option
                for value, (option, _) in flags.options.items()
                if values.pop(option.strip("-").replace("-", "_"))
            }
            if len(chosen) > 1:
                raise click.UsageError(f"{' and '.join(chosen.values())} cannot be used together")
            if chosen:
                (values[name],) = chosen
    try:
        return action(**values)
    except ValidationError as error:
        raise click.UsageError(first_mistake(error.errors())) from error


def run_action(action: Action, site: ActionContext) -> None:
    """Do it and print what has changed, or in a dry run, what would change.

    Raises ExpectedError if nothing has changed, and ControlError if the server has applied it, but
    something did not work afterwards.
    """
    outcome = action.run(site)
    for line in outcome.lines:
        say(line)
    if site.dry_run:
        print_changes(outcome.changes)
        for line in outcome.harmful:
            say(line, err=True)
        say("this was a dry run: nothing has changed")
        if outcome.harmful:
            sys.exit(EXIT_REFUSED)
    if outcome.errors:
        raise ControlError("; ".join(outcome.errors))


def print_changes(changes: Sequence[Json]) -> None:
    """Print what a reload or an action changes, and who notices it."""
    rows = [(one["action"], one["what"], one["details"], one["sessions"]) for one in changes]
    if rows:
        print_table(("Change", "Of", "Details", "Sessions"), rows)
