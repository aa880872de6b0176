"""Block devices that were replaced on purpose."""

from typing import Literal

from .action import Action, Disk
from .configs import no_such_disk
from .context import ActionContext, Outcome, change


class AcceptDevice(Action):
    """Serve DISK from the block device that is at its path now.

    Names like /dev/sdb may belong to another device after a restart of the machine. So the server
    remembers the serial number, and serves another device only if you accept it. Hosts take it for
    the old disk, so copy the data to it first.
    """

    command = "disk accept-device"
    summary = "Serve a device that was replaced on purpose."

    action: Literal["accept-device"] = "accept-device"
    disk: Disk

    def run(self, site: ActionContext) -> Outcome:
        config, name = site.load(), self.disk
        if name not in config.disks:
            raise no_such_disk(config, site.file, name)
        answer = site.ask(config, "accept_device", opens=[name], disk=name, dry_run=site.dry_run)
        device = answer["device"]
        if site.dry_run:
            return Outcome(changes=(change("changed", f"disk {name}", [f"device: {device}"]),))
        return Outcome((f"{name}: is {device} from now on",))
