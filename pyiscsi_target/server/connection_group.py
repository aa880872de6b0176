"""The connections of a session that has more than one (MC/S).

Each connection keeps its own socket, memory, time slice and liveness check. What they share is the
order of their commands, so a read on one socket can start commands that respond on another.

At error recovery level 0, the session ends when any connection is lost. Only a logout or a
connection reinstatement removes one and keeps the session.
"""

from collections.abc import Callable
from typing import Protocol

from ..iscsi.target.data_out import Command
from ..iscsi.target.session_queue import Request, SessionQueue
from .commands import Commands
from .limits.memory_budget import Share


class Member(Protocol):
    """A connection, as its group sees it."""

    @property
    def can_start(self) -> bool:
        """Whether the connection can start a command now. If not, later commands must wait too."""
        ...

    @property
    def has_responses(self) -> bool:
        """Whether the connection has responses that it has not tried to send."""
        ...

    def start(self, request: Command | Request) -> None:
        """Handle a request of this connection that has become due."""
        ...

    def resume(self) -> None: ...

    def schedule_slice(self) -> None: ...


class ConnectionGroup:
    """Starts the requests of a session's connections in order. Its dicts are keyed by CID."""

    __slots__ = ("_is_advancing", "_members", "_queue", "commands", "shares")

    def __init__(self, queue: SessionQueue) -> None:
        self._queue = queue
        self._members: dict[int, Member] = {}
        self.commands: dict[int, Commands] = {}
        self.shares: dict[int, Share] = {}
        self._is_advancing = False

    def add(self, cid: int, member: Member, commands: Commands, share: Share) -> None:
        self._members[cid], self.commands[cid], self.shares[cid] = member, commands, share
        commands.siblings, share.siblings = self.commands, self.shares.values()

    def remove(self, cid: int) -> None:
        """Remove a connection, which the others may have been waiting for."""
        del self._members[cid]
        self.commands.pop(cid).siblings = {}
        self.shares.pop(cid).siblings = ()
        for member in self._members.values():
            member.schedule_slice()

    def advance(self, caller: Member, slice_is_over: Callable[[], bool]) -> None:
        """Start the requests that are due, within the caller's time slice, and send responses."""
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while True:  # sending may empty a backlog, which lets more requests start
                started = self._start_due(slice_is_over)
                for member in [*self._members.values()]:
                    if member in started or member.has_responses:
                        member.resume()
                if not started:
                    break
                if slice_is_over():
                    caller.schedule_slice()
                    break
        finally:
            self._is_advancing = False

    def _start_due(self, slice_is_over: Callable[[], bool]) -> set[Member]:
        """Start requests until one has to wait. Return their connections."""
        members, started = self._members, set[Member]()
        in_order = all(member.can_start for member in members.values())
        while members and (request := self._queue.take(in_order=in_order)) is not None:
            member = members[request.cid]
            started.add(member)
            member.start(request)
            in_order = in_order and member.can_start
            if slice_is_over():
                break
        return started
