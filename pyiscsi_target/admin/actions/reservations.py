"""Reservations of disks, with or without a running server."""

from pathlib import Path
from typing import Annotated, Literal

from ...config.model import Config
from ...disks.reservations import KnownReservations, read_boot_id
from ...disks.state_router import state_to_read
from ..command_line import command_line
from ..control import ControlError, Json, NotRunning, ask
from ..handlers.disks import report
from ..schema import ReservationReport
from .action import Action, Button, FormField, Text
from .context import ActionContext, Outcome, change


def read_reservations(config: Config) -> tuple[list[ReservationReport], bool]:
    """A report for each disk, and whether a server is running."""
    try:
        return ask(config.server.state_dir, "reservations")["disks"], True
    except NotRunning:
        with state_to_read(config) as state:
            known = KnownReservations(state, read_boot_id())
            return [report(disk, known.load(disk)) for disk in config.disks], False


class Free(Action):
    """Remove the registrations of an initiator from all disks.

    INITIATOR is its name (IQN), or that of one of its ports (IQN,i,0xISID). Its running commands
    are aborted.
    """

    command = "reservations"
    summary = "Remove the registrations of an initiator."
    button = Button(
        "dead node",
        "Remove its registrations",
        "Remove the registrations of {initiator} from all disks",
        "Remove them",
    )

    action: Literal["free"] = "free"
    initiator: Annotated[Text, FormField("Name of the initiator")]

    def command_line(self, file: Path) -> str:
        return command_line(self.command, str(file), "--purge", self.initiator)

    def run(self, site: ActionContext) -> Outcome:
        answer = self.ask(site)
        if not answer["purged"]:
            raise ControlError(
                f"{self.initiator} is not registered on any disk; to see the full names, run:"
                f" {command_line('reservations', str(site.file))}"
            )
        counts = {
            disk: f"{count} registration{'' if count == 1 else 's'} of {self.initiator}"
            for disk, count in answer["purged"].items()
        }
        if not site.dry_run:
            return Outcome(tuple(f"{disk}: {count} removed" for disk, count in counts.items()))
        site.explain(
            "Then other hosts can write to these disks. First make sure that this host is off, or"
            " does not use them any more."
        )
        if self._is_connected(site.load()):
            site.explain("It is connected now. Its running commands are aborted.")
        freed = {disk: ["is not reserved any more"] for disk in answer["freed"]}
        changes = [
            change("changed", f"disk {disk}", [f"loses {count}", *freed.get(disk, [])])
            for disk, count in counts.items()
        ]
        return Outcome(changes=tuple(changes))

    def ask(self, site: ActionContext) -> Json:
        """Let the server do it. `purged`: how many registrations each disk had."""
        config, is_dry = site.load(), site.dry_run
        return site.ask(config, "purge", initiator=self.initiator, dry_run=is_dry)

    def _is_connected(self, config: Config) -> bool:
        try:
            sessions = ask(config.server.state_dir, "status")["sessions"]
        except NotRunning:
            return False
        return any(self.initiator in (one["initiator"], one["initiator_port"]) for one in sessions)
