"""Which targets a config has."""

from typing import Annotated, Literal

from pydantic import Field

from ...config.edit import add_target, remove_disk, remove_target
from ...config.iscsi_names import copied_names, normalise
from ...config.load import config_error
from ...util.errors import UsageError
from ..validation import check_initiator
from .action import Action, Force, Text, Value
from .configs import require_target
from .context import ActionContext, Outcome


class AddTarget(Action):
    """Add the target NAME, such as iqn.2026-11.lab.example:sql.

    `disk attach` gives it disks, and `allow` admits more initiators.
    """

    command = "target add"
    summary = "Add a target to a config."

    action: Literal["add-target"] = "add-target"
    name: Text
    allow: Annotated[
        tuple[Text, ...],
        Field(
            description="Who may connect: the name of an initiator, a pattern, an address or a"
            " network. Can be repeated.  [default: nobody]"
        ),
        Value("initiator"),
    ] = ()

    def run(self, site: ActionContext) -> Outcome:
        with site.edit() as edit:
            if normalise(self.name) in edit.config.targets:
                raise config_error(site.file, ("targets", self.name), "exists already")
            allow = [name for text in self.allow for name in copied_names(text)]
            for name in allow:
                try:
                    check_initiator(name)
                except ValueError as error:
                    raise UsageError(f"{name!r} {error}") from error
            add_target(edit.document, self.name, allow)
            done = f"target {self.name} is added, and admits {', '.join(allow) or 'nobody'}"
            return site.apply(edit, done)


class RemoveTarget(Action):
    """Remove the target NAME, with the disks that no other target has.

    Initiators are asked to log out. The files of the disks stay.
    """

    command = "target remove"
    summary = "Remove a target from a config."

    action: Literal["remove-target"] = "remove-target"
    name: Text
    force: Force = False

    def run(self, site: ActionContext) -> Outcome:
        with site.edit() as edit:
            targets, target = edit.config.targets, require_target(edit.config, site.file, self.name)
            others = [one.disks for name, one in targets.items() if name != target]
            disks = sorted(targets[target].disks.difference(*others))
            remove_target(edit.document, target)
            for disk in disks:
                remove_disk(edit.document, disk)
            done = f"target {target} is removed, with the disks: {', '.join(disks) or 'none'}"
            return site.apply(edit, done, force=self.force)
