"""The backlog: events of a connection that are waiting for memory or for a time slice."""

from collections import deque

from ...iscsi.target.connection import TargetConnection
from ...iscsi.target.data_out import Command
from ...iscsi.target.events import Event, PingAnswered, TaskManagementRequested, TransferRequested
from ...scsi.limits import MAXIMUM_TRANSFER_LENGTH_BYTES
from ...scsi.logical_unit import LogicalUnit
from ...scsi.target_device import unit_at
from ...scsi.task import Nexus


def can_wait(event: Event) -> bool:
    """Return whether the event may be put into the backlog.

    Task management and the final data of a write must not wait, because both free memory.
    """
    if isinstance(event, Command):
        return event.transfer is None
    return not isinstance(event, PingAnswered | TaskManagementRequested)


def command_of(event: Event) -> Command | None:
    """Return the command that the event starts, if any."""
    if isinstance(event, Command):
        return event
    return event.command if isinstance(event, TransferRequested) else None


def length_of(command: Command | None) -> int:
    """Return the most memory that the data of a command can need."""
    if command is None:
        return 0
    return min(command.expected_length, MAXIMUM_TRANSFER_LENGTH_BYTES)


def disk_of(nexus: Nexus | None, lun: int) -> LogicalUnit | None:
    """Return the logical unit at the LUN of a command."""
    return unit_at(nexus, lun) if nexus is not None else None


def disk_in_use(nexus: Nexus | None, engine: TargetConnection) -> LogicalUnit | None:
    """Return the disk of a connection's oldest command that is outstanding or partly received."""
    for command in engine.session.commands.values():
        if command.cid == engine.cid:
            return disk_of(nexus, command.lun)
    return disk_of(nexus, engine.unfinished_lun())


class Backlog(deque[Event]):
    """Waiting events, in order."""

    def postpone(self, event: Event) -> None:
        """Append an event, copying its data out of the receive buffer."""
        if isinstance(event, Command):
            event.data = [bytes(piece) for piece in event.data]
        self.append(event)

    @property
    def data_length(self) -> int:
        """The number of bytes that have arrived for waiting commands."""
        commands = (command for event in self if (command := command_of(event)) is not None)
        return sum(len(piece) for command in commands for piece in command.data)

    def remove_aborted(self) -> None:
        """Remove the events of aborted commands, which frees their data."""
        kept = [event for event in self if not ((command := command_of(event)) and command.aborted)]
        self.clear()
        self.extend(kept)
