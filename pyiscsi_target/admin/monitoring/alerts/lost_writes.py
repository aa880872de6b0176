"""Detects initiators that may have lost writes because the server lost power, or a drive failed.

With a write cache, acknowledged writes may exist only in the server's memory. An initiator that
stays up while the server reboots does not notice the loss, because its next flush succeeds. The
server therefore stores the connected initiators together with the kernel's boot ID, and clears the
list after closing its disks. A list with a different boot ID dates from a power failure.

The boot ID stored with the reservations is not enough: with `moves`, it also changes at a failover.

The journal of a VHDX child shows a loss even without a reboot, but not whose writes were lost. The
alert then goes to the first initiator that uses the disk, and for those that follow within a
minute.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from pydantic import BaseModel, FiniteFloat, ValidationError

from ....disks.reservations import read_boot_id
from ....disks.served import ServedDisks
from ....log import log_event
from ....server.sessions import Session
from ....state.store import Document, StateError, StateStore
from ....storage.kept_layers import image_chain
from ....storage.vhdx.disk import VhdxDisk
from ....util.tasks import periodically
from ....util.threads import run_in_thread

DOCUMENT = "hosts"
# How long an initiator stays in the list after its session ends. By then, Linux has written back
# the cached data.
KEPT_S = 60.0
REPORTED_S = 24 * 3600.0
HOSTS_MAX = 1000  # bounds the stored list, because initiators choose their own names

_log = logging.getLogger(__name__)


class _Stored(BaseModel):
    """The stored document."""

    boot_id: str
    hosts: list[str]
    lost: dict[str, FiniteFloat]


@dataclass(slots=True)
class _JournalLoss:
    """Lost writes that one disk's journal has revealed, and the initiators alerted so far."""

    until_s: float
    alerted: set[str] = field(default_factory=set)


class LostWrites:
    """Tracks the recent users of disks with a write cache. Inactive without a boot ID."""

    def __init__(self, store: StateStore, disks: ServedDisks) -> None:
        """Load the stored list of recent initiators. Blocking."""
        self._store, self._disks = store, disks
        self._boot_id = read_boot_id()
        self._document: Document = {"boot_id": self._boot_id, "hosts": [], "lost": {}}
        try:
            if stored := store.load(DOCUMENT):
                self._document = _Stored.model_validate(stored).model_dump()
        except StateError as error:
            log_event(_log, logging.WARNING, "hosts_not_known", reason=error)
        except ValidationError:
            reason = f'the state document "{DOCUMENT}" has an invalid field'
            log_event(_log, logging.WARNING, "hosts_not_known", reason=reason)
        hosts: list[str] = self._document["hosts"]
        self._used_at_s: dict[str, float] = {}  # by initiator
        self._lost_at: dict[str, float] = {**self._document["lost"]}  # time of detection
        # Without a reboot, any listed hosts are from a killed server, and have lost no writes.
        if self._document["boot_id"] == self._boot_id:
            self._used_at_s = dict.fromkeys(hosts, time.monotonic())
        else:
            self._lost_at.update(dict.fromkeys(hosts, time.time()))
        self._returned: set[str] = set()
        self._journal_losses: dict[str, _JournalLoss] = {}  # by disk
        self._changed = asyncio.Event()

    def __iter__(self) -> Iterator[str]:
        """Iterate over the initiators that have reconnected and may have lost writes."""
        return iter(sorted(self._returned & self._lost_at.keys()))

    def update(self, sessions: Iterable[Session], now_s: float) -> None:
        """Record the connected initiators. Called every second."""
        cached = {
            disk.unit
            for disk in self._disks.by_name.values()
            if disk.path and disk.unit.mode.write_cache_enabled and not disk.unit.read_only
        }
        self._find_journal_losses(now_s)
        while self._disks.lost_writers:
            self._lost_at[self._disks.lost_writers.pop()] = time.time()
        for session in sessions:
            initiator, nexus = session.login_result.initiator_name, session.nexus
            if initiator in self._lost_at:
                self._returned.add(initiator)
            if cached and nexus is not None and not cached.isdisjoint(nexus.luns.values()):
                self._used_at_s[initiator] = now_s
        self._used_at_s = _later_than(now_s - KEPT_S, self._used_at_s)
        self._lost_at = _later_than(time.time() - REPORTED_S, self._lost_at)
        hosts = sorted(self._used_at_s)[:HOSTS_MAX]
        document = {"boot_id": self._boot_id, "hosts": hosts, "lost": self._lost_at.copy()}
        if self._boot_id and document != self._document:
            self._document = document
            self._changed.set()

    def _find_journal_losses(self, now_s: float) -> None:
        for name, disk in self._disks.by_name.items():
            if disk.unit.read_only or disk.unit.monitor.is_off:
                continue
            image = next(image_chain(disk.store), None)
            if isinstance(image, VhdxDisk) and image.has_lost_writes:
                self._journal_losses[name] = _JournalLoss(now_s + KEPT_S)
                self._disks.run_in_background(image.forget_lost_writes())
        for name, loss in list(self._journal_losses.items()):
            unit = self._disks.units.get(name)
            if unit is None or now_s > loss.until_s:
                del self._journal_losses[name]
                continue
            initiators = unit.hosts
            self._disks.lost_writers.update(initiators - loss.alerted)
            loss.alerted.update(initiators)

    async def run(self) -> None:
        """Save the list of recent initiators whenever it changes, until cancelled."""
        await periodically(self._save, None, wake=self._changed)

    async def end(self) -> None:
        """Clear the list and save the alerts. Call this after the disks are flushed and closed."""
        if self._document["hosts"] or self._document["lost"]:
            self._document = {**self._document, "hosts": [], "lost": self._lost_at.copy()}
            await self._save()

    async def _save(self) -> None:
        def save() -> None:
            with self._store.locked(DOCUMENT):  # so the last writer saves the newest version
                self._store.save(DOCUMENT, self._document)

        try:
            await run_in_thread(save)
        except StateError as error:
            log_event(_log, logging.WARNING, "hosts_not_stored", reason=error)

    def dismiss(self, initiator: str) -> bool:
        """Clear the alert of an initiator. Return False if it has none."""
        return self._lost_at.pop(initiator, None) is not None


def _later_than(time_s: float, events: dict[str, float]) -> dict[str, float]:
    return {name: at_s for name, at_s in events.items() if at_s > time_s}
