"""The action that applies edits of the config file to the running server."""

from dataclasses import replace
from typing import Literal

from ..control import ControlError
from ..hosting.grants.plan import granted
from .action import Action, Button, Force
from .applying import apply_edit, reload_server
from .context import ActionContext, Outcome


class Reload(Action):
    """Apply the changes in the config file to the running server: all of them, or none."""

    command = "reload"
    summary = "Apply config changes to the running server."
    button = Button("pending edits", "Apply edits", "Apply the edits of the config file", "Apply")

    action: Literal["reload"] = "reload"
    force: Force = False

    def run(self, context: ActionContext) -> Outcome:
        context = replace(context, reopened_disks=None)
        with context.edit() as edit:
            if context.dry_run:
                return apply_edit(context, edit, "", force=self.force, named=None, forced_keys=None)
            grants = context.grants_for(edit.config, edit.config, None)
            with granted(grants):
                errors = reload_server(context, edit.config, force=self.force)
        if errors is None:
            raise ControlError("the server is not running; it will read the file when it starts")
        outcome = Outcome((f"The server has applied {context.file}.",), tuple(errors))
        return outcome.with_grants(grants)
