"""All actions. The commands in groups, the requests of the web page and the reference have them."""

from collections.abc import Mapping
from typing import Annotated, get_args

from pydantic import Field, TypeAdapter, ValidationError

from ...util.errors import UsageError
from ..validation import first_mistake
from .access import Admit, Deny
from .action import Action
from .backup import BackUp
from .chap import ChangePassword
from .devices import AcceptDevice
from .disks import Attach, Detach
from .rename import Rename
from .reservations import Free
from .resize import Resize
from .snapshots import DeleteSnapshot, Restore, TakeSnapshot
from .targets import AddTarget, RemoveTarget

AnyAction = Annotated[
    Attach
    | Resize
    | TakeSnapshot
    | Restore
    | DeleteSnapshot
    | Rename
    | Detach
    | AcceptDevice
    | Admit
    | Deny
    | Free
    | ChangePassword
    | AddTarget
    | RemoveTarget
    | BackUp,
    Field(discriminator="action"),
]
ACTIONS: tuple[type[Action], ...] = get_args(get_args(AnyAction)[0])


def action_of(request: Mapping[str, object]) -> Action:
    """The action that a request names, with its arguments. Raises UsageError."""
    try:
        action: Action = TypeAdapter(AnyAction).validate_python(request)
    except ValidationError as error:
        errors = [{**one, "loc": one["loc"][1:]} for one in error.errors()]  # without its name
        raise UsageError(first_mistake(errors)) from error
    return action
