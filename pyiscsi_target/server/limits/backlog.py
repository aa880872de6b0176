"""The events of a connection that wait for memory or time."""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from ...iscsi.target.data_out import Command
from ...iscsi.target.events import Event, PingAnswered, TaskManagementRequested, TransferRequested
from ...scsi.limits import MAXIMUM_TRANSFER_LENGTH_BYTES
from ...scsi.logical_unit import LogicalUnit
from ...scsi.target_device import TargetDevice, unit_at
from ...scsi.task import Nexus, Task


def can_wait(event: Event) -> bool:
    """Whether the backlog may hold the event.

    Not the last data of a command that has its memory, nor task management: both free memory.
    """
    if isinstance(event, Command):
        return event.transfer is None
    return not isinstance(event, PingAnswered | TaskManagementRequested)


def command_of(event: Event) -> Command | None:
    """The command that begins with the event, if any."""
    if isinstance(event, Command):
        return event
    return event.command if isinstance(event, TransferRequested) else None


def length_of(command: Command | None) -> int:
    """The most memory that the data of a command can need."""
    if command is None:
        return 0
    return min(command.expected_length, MAXIMUM_TRANSFER_LENGTH_BYTES)


def disk_of(nexus: Nexus | None, lun: int) -> LogicalUnit | None:
    """The logical unit at the LUN of a command."""
    return unit_at(nexus, lun) if nexus is not None else None


class Backlog(deque[Event]):
    """Waiting events, in order."""

    def postpone(self, event: Event) -> None:
        """Add an event. Copies its data out of the receive buffer."""
        if isinstance(event, Command):
            event.data = [bytes(piece) for piece in event.data]
        self.append(event)

    @property
    def data_length(self) -> int:
        """The number of bytes that have arrived for waiting commands."""
        commands = (command for event in self if (command := command_of(event)) is not None)
        return sum(len(piece) for command in commands for piece in command.data)

    @contextmanager
    def registered(self, device: TargetDevice, nexus: Nexus) -> Iterator[list[Command]]:
        """Let task management find the waiting commands. Gives a list for those that it aborts."""
        waiting = []
        for event in self:
            command = command_of(event)
            if command is not None:
                task = Task(nexus, command.lun, command.cdb, tag=command.itt)
                device.register(task)
                waiting.append((event, command, task))
        aborted: list[Command] = []
        yield aborted
        for event, command, task in waiting:
            if task.aborted:
                self.remove(event)
                aborted.append(command)
            else:
                device.finish(task)
