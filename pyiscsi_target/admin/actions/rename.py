"""Another name for a disk."""

from typing import Annotated, Literal

from ...config.edit import rename_disk
from ...config.load import config_error
from ...disks.renaming import renamed
from ...server.identity.lun_history import remember_luns
from ...state.store import is_in_use
from ..control import ControlError
from .action import Action, Disk, FormField, Text
from .configs import find_disk, no_such_disk
from .context import ActionContext, Outcome, change


class Rename(Action):
    """Give DISK the new NAME in the config. Its identity, LUNs and reservations stay.

    The server must not be running. Hosts wait for it, and find the same disk.
    """

    command = "disk rename"
    summary = "Change the name of a disk."

    action: Literal["rename"] = "rename"
    disk: Disk
    name: Annotated[Text, FormField("New name")]

    def run(self, site: ActionContext) -> Outcome:
        with site.edit() as edit:
            config, disk = edit.config, find_disk(edit.config, self.disk)
            if disk is None:
                raise no_such_disk(config, site.file, self.disk)
            if self.name in config.disks:
                raise config_error(site.file, ("disks", self.name), "exists already")
            if is_in_use(config.server.state_dir):
                raise ControlError("a server uses this config: stop it, and run this again")
            rename_disk(edit.document, disk, self.name)
            edit.draft()  # or what is stored would change for a name that is not valid
        if site.dry_run:
            details = [f"name: {disk} -> {self.name}"]
            return Outcome(changes=(change("changed", f"disk {disk}", details),))
        with renamed(config, disk, self.name) as state, site.edit() as edit:
            rename_disk(edit.document, disk, self.name)
            config = edit.write()
            if state is not None:
                remember_luns(config, state)
        return Outcome((f"{site.file}: disk {disk} is called {self.name} now",))
