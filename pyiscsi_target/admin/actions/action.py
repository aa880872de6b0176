"""The base class and field types of actions.

An action's fields are the user's choices, and `run` carries it out or previews it. Everything else
is generated from the class: the command and its options, the equivalent command line, the web UI's
form, the API request and the reference documentation.
"""

import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial, wraps
from pathlib import Path
from typing import Annotated, ClassVar, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationInfo
from pydantic.fields import FieldInfo

from ...config.editing.edit import EnteredSize, size_warning
from ...config.model import Config
from ...util.errors import UsageError
from ...util.files import if_visible, is_file
from ..control import require_same_version
from ..control.command_line import command_line
from .context import ActionContext, Outcome
from .locks import Lock, disk_lock, shared_progress

MAX_TEXT = 1000
FROM_CLI = {"from_cli": True}
"""The pydantic context for command-line arguments, which skips the length and Unicode checks.

The operating system already limits these arguments.
"""


# Fields


def _check_text(text: str, info: ValidationInfo) -> str:
    if not text.strip():
        raise ValueError("must not be empty")
    if info.context == FROM_CLI:  # a file name need not be valid Unicode
        return text
    if len(text) > MAX_TEXT:
        raise ValueError(f"must be at most {MAX_TEXT} characters long")
    if re.search("[\0\ud800-\udfff]", text):
        raise ValueError("contains a NUL character or invalid Unicode")
    return text


def check_storable(text: str) -> str:
    """Accept any text that a config can store, even an empty one."""
    if len(text) > MAX_TEXT:
        raise ValueError(f"must be at most {MAX_TEXT} characters long")
    if re.search("[\0-\10\13\14\16-\37\ud800-\udfff]", text):
        raise ValueError("contains a control character or invalid Unicode")
    return text


@dataclass(frozen=True, slots=True)
class Value:
    """The syntax of a text field: its `name` in help text, and a parser that raises ValueError."""

    name: str
    parse: Callable[[str], object] = str

    def check(self, text: str) -> str:
        """Return `text` unchanged if it parses. Raises ValueError."""
        self.parse(text)
        return text


@dataclass(frozen=True, slots=True)
class Positional:
    """Marks an optional field that is the last argument of the command, rather than an option."""


@dataclass(frozen=True, slots=True)
class Flags:
    """Maps each value of a field, except the default, to its command-line flag and help text."""

    options: Mapping[str, tuple[str, str]]


@dataclass(frozen=True, slots=True)
class FromStdin:
    """Marks a secret. The command reads it from a prompt or standard input if `flag` is given."""

    flag: str
    prompt: str
    help: str
    is_implied: Callable[[Mapping[str, object]], bool] = lambda given: False
    """Takes the other options that were given, and returns whether `flag` may be omitted."""


@dataclass(frozen=True, slots=True)
class FormField:
    """Marks a field that the web UI's form shows, unless the clicked button supplies its value.

    `choices` identifies the list of values that the web UI suggests. In a drop-down list, `example`
    is the label of the entry that leaves the field unset.
    """

    label: str
    example: str = ""
    choices: str = ""
    advanced: bool = False
    """Whether the field is hidden until the user opens "Advanced"."""
    group: str = ""
    """The section of a settings form that shows the field."""


def requested_size(text: str, context: ActionContext) -> EnteredSize:
    """Parse a `SIZE` field, and warn if it is probably not what was meant. Raises UsageError."""
    try:
        size = EnteredSize(text)
    except ValueError as error:
        raise UsageError(f"{text!r} {error}").about("size", str(error)) from error
    if (warning := size_warning(text)) is not None:
        context.inform(logging.WARNING, warning)
    return size


Text = Annotated[str, AfterValidator(_check_text)]
SIZE = Value("size", EnteredSize)
INITIATOR = Value("initiator")
"""Marks a field that refers to a known initiator. `full_initiator_name` resolves it."""
Disk = Annotated[Text, Field(description="The name of a disk in the config.")]
Target = Annotated[
    Text | None,
    Field(
        description="Full name, short name or alias of the target. Optional if there is only one."
    ),
    FormField("Target", choices="targets"),
]
Description = Annotated[
    Annotated[str, AfterValidator(check_storable)] | None,
    Field(description="A note for administrators, which initiators do not see."),
]
ONE_OR_MORE = BeforeValidator(
    lambda value: [value] if isinstance(value, str) else value,
    json_schema_input_type=str | list[str],
)
_DISK_OR_LIST = Field(
    alias="disk", description="The name of a disk in the config, or a list of names."
)
Disks = Annotated[tuple[Text, ...], Field(min_length=1), ONE_OR_MORE, _DISK_OR_LIST]
OptionalDisks = Annotated[tuple[Text, ...], ONE_OR_MORE, _DISK_OR_LIST, Positional()]
Force = Annotated[
    bool, Field(description="Proceed even if initiators are connected or hold a reservation.")
]


# Actions


@dataclass(frozen=True, slots=True)
class Button:
    """Describes how the web UI offers an action."""

    on: str
    """Where the web UI shows the button: a kind of object, such as `disk`, or a list of them."""
    label: str
    title: str
    """The title of the dialog. It may refer to fields, as in `Detach disk "{disk}"`."""
    verb: str
    """The label of the confirmation button."""
    destructive: bool = False
    """Whether the action removes data or access, which gives the button a warning color."""


class Action(BaseModel, ABC):
    """An administrative action. Its field `action` identifies it in API requests."""

    model_config = ConfigDict(extra="forbid", frozen=True, populate_by_name=True)

    command: ClassVar[str]
    """The words that follow `pyiscsi-target`."""
    summary: ClassVar[str]
    """One line for the list of commands."""
    takes_files: ClassVar[bool] = False
    """Whether the command also accepts image files without a config."""
    button: ClassVar[Button | None] = None
    cancellable: ClassVar[bool] = False
    """Whether `run` reports its progress, and stops safely if a report raises ExpectedError."""
    locks_disks: ClassVar[bool] = True
    """False if the action only edits the config, and so need not wait for a busy disk."""
    accepts_any_version: ClassVar[bool] = False
    """Whether the action may run while the server has another `PROTOCOL`."""

    def __init_subclass__(cls) -> None:
        """Make every `run` check the server's version and hold its locks, in every front end."""
        super().__init_subclass__()
        if "run" in vars(cls):
            cls.run = _with_locks(cls.run)  # type: ignore[method-assign]

    def locks(self, config: Config) -> list[Lock]:
        """Return the locks to hold during `run`: by default, those of the disk arguments."""
        disks: list[str] = []
        for name, field in fields_of(type(self)):
            if name in ("disk", "disks") and option_of(name, field) is None and self.locks_disks:
                value = getattr(self, name)
                disks += value if isinstance(value, tuple) else [value]
        return [disk_lock(config, disk) for disk in disks]

    def written_disks(self) -> Sequence[str]:
        """Return the names or files of the disks whose images or snapshots the action changes."""
        return ()

    @abstractmethod
    def run(self, context: ActionContext, /) -> Outcome:
        """Carry out the action, or preview it in a dry run. Blocking. Raises ExpectedError."""

    def for_web_ui(self, context: ActionContext, /) -> Self:
        """Apply the web UI's restrictions, and return the action as the CLI would receive it.

        Raises ExpectedError if the web UI may not do this.
        """
        return self

    def command_line(self, file: Path) -> str:
        """Return the equivalent shell command for the config `file`. It contains no secrets."""
        arguments: list[str] = []
        options: list[str] = []
        for name, field in fields_of(type(self)):
            value, flags = getattr(self, name), annotation_of(field, Flags)
            if (option := option_of(name, field)) is None:
                arguments += value if isinstance(value, tuple) else [value or ""]
            elif flags is not None:
                options += [flags.options[value][0]] if value in flags.options else []
            elif value != field.default:
                is_flag = value is True or annotation_of(field, FromStdin) is not None
                values = value if isinstance(value, tuple) else [value]
                for single_value in values:
                    options += [option] if is_flag else [option, str(single_value)]
        if has_config_option(type(self)):
            return command_line(*self.command.split(), *arguments, "--config", str(file), *options)
        return command_line(*self.command.split(), str(file), *arguments, *options)


def _with_locks(
    run: Callable[[Action, ActionContext], Outcome],
) -> Callable[[Action, ActionContext], Outcome]:
    @wraps(run)
    def locked_run(action: Action, context: ActionContext) -> Outcome:
        # Image files that are given without a config are protected by their own locks.
        if context.dry_run or context.has_locks or not if_visible(is_file, context.file):
            return run(action, context)
        config = context.load()
        if not action.accepts_any_version:
            require_same_version(config.server.state_dir)
        progress = partial(shared_progress, config.server.state_dir, context.progress)
        context = replace(context, progress=progress)
        while locks := action.locks(config):
            with context.holding(config, locks):
                # If a disk was renamed during the wait, these are the wrong locks, so try again.
                config = context.load()
                if action.locks(config) == locks:
                    return run(action, replace(context, has_locks=True))
        return run(action, context)

    return locked_run


def has_config_option(action: type[Action]) -> bool:
    """Return whether the command is usually written with --config rather than with CONFIG."""
    return action.command.startswith("disk ")


def fields_of(action: type[Action]) -> Iterator[tuple[str, FieldInfo]]:
    """Return the fields that the user provides."""
    return ((name, field) for name, field in action.model_fields.items() if name != "action")


def annotation_of[T](field: FieldInfo, kind: type[T]) -> T | None:
    """Return the field's last annotation of type `kind`, if it has one."""
    for annotation in reversed(field.metadata):
        if isinstance(annotation, kind):
            return annotation
    return None


def option_of(name: str, field: FieldInfo) -> str | None:
    """Return the field's command-line option, or None if it is a positional argument."""
    if (secret := annotation_of(field, FromStdin)) is not None:
        return secret.flag
    is_argument = field.is_required() or annotation_of(field, Positional) is not None
    return None if is_argument else f"--{name.replace('_', '-')}"
