"""Reads and purges persistent reservations, with or without a running server."""

from pathlib import Path
from typing import Annotated, Literal

from ....config.iscsi_names import PREFIXES
from ....config.model import Config
from ....disks.reservations import KnownReservations, read_boot_id
from ....disks.state_router import state_to_read
from ....server.reload.change import Subject
from ...control import ControlError, Json, NotRunning, ask
from ...control.command_line import command_line
from ...control.names import initiator_name
from ...control.schema import ReservationReport
from ...handlers.disks import report
from ..action import Action, Button, FormField, Text
from ..configs import full_initiator_name
from ..context import ActionContext, Outcome, change
from ..inventory import current_status


def read_reservations(config: Config) -> tuple[list[ReservationReport], bool]:
    """Return a report for each disk, and whether a server is running."""
    try:
        return ask(config.server.state_dir, "reservations")["disks"], True
    except NotRunning:
        with state_to_read(config) as state:
            known = KnownReservations(state, read_boot_id())
            return [report(disk, known.load(disk)) for disk in config.disks], False


class PurgeRegistrations(Action):
    """Remove an initiator's registrations from all disks, and abort its running commands.

    INITIATOR is a full or short initiator name, or an initiator port name (IQN,i,0xISID).
    """

    command = "reservations"
    summary = "Remove an initiator's registrations."
    button = Button(
        "dead node",
        "Remove registrations",
        "Remove the registrations of {initiator} from all disks",
        "Remove registrations",
        destructive=True,
    )

    action: Literal["free"] = "free"
    initiator: Annotated[Text, FormField("Initiator name")]

    def command_line(self, file: Path) -> str:
        return command_line(self.command, str(file), "--purge", self.initiator)

    def run(self, context: ActionContext) -> Outcome:
        response = self.ask(context)
        name = response["initiator"]
        if not response["purged"]:
            raise ControlError(
                f"{name} is not registered on any disk; to list the registrations, run:"
                f" {command_line('reservations', str(context.file))}"
            )
        counts = {
            disk: f"{count} registration{'' if count == 1 else 's'} of {name}"
            for disk, count in response["purged"].items()
        }
        facts = {"initiator": name, "purged": response["purged"]}
        if not context.dry_run:
            lines = (f'Removed {count} from disk "{disk}".' for disk, count in counts.items())
            return Outcome(tuple(lines), result=facts)
        context.explain(
            "Other initiators will be able to write to these disks. Make sure that this initiator"
            " is powered off or no longer uses them."
        )
        status = current_status(context.load())
        sessions = status["sessions"] if status else []
        if any(name in (one["initiator"], one["initiator_port"]) for one in sessions):
            context.explain("It is still connected. Its running commands will be aborted.")
        freed = {disk: ["the reservation will be released"] for disk in response["freed"]}
        changes = [
            change(
                "changed", Subject("disk", disk), [f"{count} will be removed", *freed.get(disk, [])]
            )
            for disk, count in counts.items()
        ]
        return Outcome(changes=tuple(changes), result=facts)

    def ask(self, context: ActionContext) -> Json:
        """Send the request. In the response, `purged` counts the registrations by disk."""
        config, name = context.load(), initiator_name(self.initiator)
        if not name.startswith(PREFIXES):
            disks = read_reservations(config)[0]
            names = {one["initiator"] for disk in disks for one in disk["registrations"]}
            name = full_initiator_name(name, names, config)
        response = context.ask(config, "purge", initiator=name, dry_run=context.dry_run)
        return {**response, "initiator": name}
