"""The buttons and forms of the page, made from the actions."""

from dataclasses import asdict

from ...admin.actions.action import Action, Button, FormField, fields_of, marked
from ...admin.actions.all import ACTIONS
from ...admin.actions.snapshots import TakeSnapshot
from ...admin.control import Json

_OF_ALL = Button(
    "images", "Take a snapshot of all", "Take a snapshot of {disk} at the same instant", "Take it"
)


def forms() -> list[Json]:
    """What `Button` says of each action that has one, and `FormField` of its `fields`."""
    buttons: list[tuple[type[Action], Button]] = [
        *((one, one.button) for one in ACTIONS if one.button is not None),
        (TakeSnapshot, _OF_ALL),
    ]
    return [
        {"action": one.model_fields["action"].default, **asdict(button), "fields": _fields(one)}
        for one, button in buttons
    ]


def _fields(action: type[Action]) -> list[Json]:
    return [
        {"name": field.alias or name, **asdict(asked), "required": field.is_required()}
        for name, field in fields_of(action)
        if (asked := marked(field, FormField)) is not None
    ]
