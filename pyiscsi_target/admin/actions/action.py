"""What all actions have in common.

The fields of an action are what the operator chooses, and `run` does it. In a dry run, `run` says
what would change. All else is made from the class: the command and its options, the line to paste,
the form and the request of the web page, and the reference.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar, Self, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, Field
from pydantic.fields import FieldInfo

from ...config.values import doubt_disk_size, parse_disk_size
from ...util.errors import UsageError
from ..command_line import command_line
from .context import ActionContext, Outcome

MAX_TEXT = 1000
T = TypeVar("T")


# Fields


def _check_text(text: str) -> str:
    if not text.strip():
        raise ValueError("is empty")
    if len(text) > MAX_TEXT:
        raise ValueError(f"is longer than {MAX_TEXT} characters")
    if re.search("[\0\ud800-\udfff]", text):
        raise ValueError("contains what is no character")
    return text


@dataclass(frozen=True, slots=True)
class Value:
    """What the text of a field is called. `parse` raises ValueError if it means nothing.

    `doubt`: why a text that means something was probably not meant.
    """

    name: str
    parse: Callable[[str], object] = str
    doubt: Callable[[str], str | None] | None = None

    def check(self, text: str) -> str:
        """The text. Raises ValueError."""
        self.parse(text)
        return text


@dataclass(frozen=True, slots=True)
class Flags:
    """The options that stand for the values of a field, and their help. The default has none."""

    options: Mapping[str, tuple[str, str]]


@dataclass(frozen=True, slots=True)
class FormField:
    """A field that the form on the page has, unless the page knows its value.

    `choices`: from what the page offers values, see `web/static/actions/fields.js`.
    """

    label: str
    example: str = ""
    choices: str = ""


def size_bytes(text: str) -> int:
    """The value of a text with `SIZE`. Raises UsageError."""
    try:
        return parse_disk_size(text)
    except ValueError as error:
        raise UsageError(f"{text!r} {error}") from error


Text = Annotated[str, AfterValidator(_check_text)]
SIZE = Value("size", parse_disk_size, doubt_disk_size)
Disk = Annotated[Text, Field(description="The name of a disk in the config.")]
Target = Annotated[
    Text | None,
    Field(description="Name of the target. Default: the only target."),
    FormField("Target", choices="targets"),
]
Force = Annotated[bool, Field(description="Also if hosts use the disk or have reserved it.")]


# Actions


@dataclass(frozen=True, slots=True)
class Button:
    """How the page offers an action.

    `on`: where, see `web/static/actions/buttons.js`. `title` can name what the action is about:
    `Detach {disk}`. `verb`: the text of the button that does it.
    """

    on: str
    label: str
    title: str
    verb: str


class Action(BaseModel, ABC):
    """Something that an operator can do.

    `command`: its words after `pyiscsi-target`. `summary`: for the list of commands. `takes_files`:
    whether its disks can be image files, without a config. The field `action` names it in requests.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, populate_by_name=True)

    command: ClassVar[str]
    summary: ClassVar[str]
    takes_files: ClassVar[bool] = False
    button: ClassVar[Button | None] = None

    @abstractmethod
    def run(self, site: ActionContext) -> Outcome:
        """Do it, or in a dry run, say what would change. Blocking. Raises ExpectedError."""

    def from_page(self, site: ActionContext) -> Self:
        """The same as a command on the host has it. Raises ControlError if pages may not do it."""
        return self

    def command_line(self, file: Path) -> str:
        """The line for a shell that does the same, with the config `file`."""
        arguments: list[str] = []
        options: list[str] = []
        for name, field in fields_of(type(self)):
            value, flags = getattr(self, name), marked(field, Flags)
            if (option := option_of(name, field)) is None:
                arguments += [value] if isinstance(value, str) else value
            elif flags is not None:
                options += [flags.options[value][0]] if value in flags.options else []
            elif value != field.default:
                for one in value if isinstance(value, tuple) else [value]:
                    options += [option] if one is True else [option, str(one)]
        config = ["--config", str(file)]
        if not has_config_option(type(self)):
            return command_line(*self.command.split(), config[1], *arguments, *options)
        return command_line(*self.command.split(), *arguments, *config, *options)


def has_config_option(action: type[Action]) -> bool:
    """Whether its command has --config, as those of disks. Others begin with the config."""
    return action.command.startswith("disk ")


def fields_of(action: type[Action]) -> Iterator[tuple[str, FieldInfo]]:
    """What the operator chooses."""
    return ((name, one) for name, one in action.model_fields.items() if name != "action")


def marked(field: FieldInfo, mark: type[T]) -> T | None:
    """What the annotation of a field says about it."""
    return next((one for one in field.metadata if isinstance(one, mark)), None)


def option_of(name: str, field: FieldInfo) -> str | None:
    """How a command spells the field. None: it is an argument."""
    return None if field.is_required() else f"--{name}"
