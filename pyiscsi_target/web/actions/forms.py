"""The buttons and forms of the web UI, generated from the action classes."""

from dataclasses import asdict
from typing import Literal, get_args, get_origin

from pydantic.fields import FieldInfo

from ...admin.actions.action import SIZE, Action, FormField, annotation_of, fields_of
from ...admin.actions.all import ACTIONS
from ...admin.control import Json
from ...config.tables.display import Unit

# The actions that can affect a session. Only their previews say when no sessions are affected.
MAY_AFFECT_SESSIONS = {
    *("change-disc", "change-disk", "detach", "grow", "map", "unmap", "snapshot", "restore"),
    *("restore-disk", "restore-identity", "accept-device", "free", "deny", "change-target"),
    *("disable-target", "remove-target", "disable-portal", "change-settings", "reload"),
}
# The actions that keep whatever a request omits. Their forms send only the fields that were edited.
EDITS = {
    *("change-disk", "change-target", "change-settings", "change-notification"),
    *("change-backup-job", "change-snapshot", "describe"),
}


def forms() -> list[Json]:
    """Return the `Button` and the form `fields` of each action that has a button."""
    return [
        {
            "action": (name := action.model_fields["action"].default),
            **asdict(action.button),
            "may_affect_sessions": name in MAY_AFFECT_SESSIONS,
            "edits": name in EDITS,
            "can_force": "force" in action.model_fields,
            "fields": _fields(action),
        }
        for action in ACTIONS
        if action.button is not None
    ]


def _fields(action: type[Action]) -> list[Json]:
    return [
        {
            "name": field.alias or name,
            **asdict(form_field),
            "required": field.is_required(),
            "multiple": get_origin(field.annotation) is tuple,
            "unit": Unit.SIZE if SIZE in field.metadata else None,
            "options": _options(field, form_field),
        }
        for name, field in fields_of(action)
        if (form_field := annotation_of(field, FormField)) is not None
    ]


def _options(field: FieldInfo, form_field: FormField) -> list[tuple[str, str]] | None:
    """Return the values and labels of a `Literal` field, with the default first."""
    for kind in (field.annotation, *get_args(field.annotation)):
        if get_origin(kind) is Literal:
            values = sorted(get_args(kind), key=lambda value: value != field.default)
            options = [
                (choice, choice.upper() if "vhd" in choice else choice.capitalize())
                for choice in values
            ]
            return [("", form_field.example), *options] if form_field.example else options
    return None
