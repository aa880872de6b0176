"""Locks that keep administrative operations on the same disk, or on the config, apart.

An operation takes all of its locks together and holds none while it waits. Operations therefore
cannot deadlock, and one that waits for a busy disk does not delay those that need other disks.

A backup restore holds the locks of its disks across several requests, its *steps*. Those locks
delay every operation except its own steps.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from threading import Event
from typing import Self

current_restore: ContextVar[str | None] = ContextVar("current_restore", default=None)
"""The ID of the restore whose step is running. A command sends it with each of its requests."""


@dataclass(frozen=True, slots=True)
class Scope:
    """What an operation needs exclusive access to."""

    disks: frozenset[str] = frozenset()
    config: bool = False
    """The served config, including the list of disks."""
    all_disks: bool = False

    @classmethod
    def of(cls, disks: Iterable[str], *, config: bool = False) -> Self:
        return cls(frozenset(disks), config)

    def __or__(self, other: Scope) -> Scope:
        return Scope(
            self.disks | other.disks, self.config or other.config, self.all_disks or other.all_disks
        )

    def overlaps(self, other: Scope) -> bool:
        if self.config and other.config:
            return True
        if self.all_disks or other.all_disks:
            return all(scope.all_disks or scope.disks for scope in (self, other))
        return not self.disks.isdisjoint(other.disks)


NOTHING = Scope()
CONFIG = Scope(config=True)
EVERYTHING = Scope(config=True, all_disks=True)


@dataclass(frozen=True, slots=True, eq=False)
class Operation:
    """A holder of locks."""

    scope: Scope
    activity: str
    """Completes "the server is ...", as in `resizing disk "data"`."""
    restore: str | None = None
    """The ID of the restore that holds these locks for its steps."""


class Busy(Exception):
    """Another operation holds a part of `scope`."""

    def __init__(self, scope: Scope, holder: Operation) -> None:
        super().__init__(f"the server is {holder.activity}")
        self.scope = scope


class OperationLocks:
    """The running operations. Waiters that need the same locks get them in order of arrival."""

    def __init__(self) -> None:
        self._running: list[Operation] = []
        self._waiters: list[asyncio.Future[None]] = []
        self.activity = Event()
        """Set whenever an operation or a job makes progress. The scheduler clears it."""

    def holder(self, scope: Scope) -> Operation | None:
        """Return the oldest operation that holds a part of `scope`."""
        own_restore = current_restore.get()
        for operation in self._running:
            is_own = own_restore is not None and operation.restore == own_restore
            if operation.scope.overlaps(scope) and not is_own:
                return operation
        return None

    @property
    def restores(self) -> int:
        """The number of restores that hold locks for their steps."""
        return sum(operation.restore is not None for operation in self._running)

    @contextmanager
    def hold_now(self, scope: Scope, activity: str, restore: str | None = None) -> Iterator[None]:
        """Hold the locks during the block. Raises Busy instead of waiting for them."""
        if (holder := self.holder(scope)) is not None:
            raise Busy(scope, holder)
        operation = Operation(scope, activity, restore)
        self._running.append(operation)
        try:
            yield
        finally:
            self._running.remove(operation)
            if scope != NOTHING:
                for waiter in self._waiters.copy():
                    if not waiter.done():
                        waiter.set_result(None)

    @asynccontextmanager
    async def hold(self, scope: Scope, activity: str) -> AsyncIterator[None]:
        """Wait for the locks, and hold them during the block."""
        while self.holder(scope) is not None:
            await self.next_release()
        with self.hold_now(scope, activity):
            yield

    def next_release(self) -> asyncio.Future[None]:
        """Return a future that completes when an operation ends. Cancel it to stop waiting."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        waiter.add_done_callback(self._waiters.remove)
        return waiter
