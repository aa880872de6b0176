"""The requests that the control socket answers: reservations, resize, snapshots, refusals."""

import logging
from collections.abc import Collection, Mapping
from dataclasses import asdict

from ...config.values import MAX_SIZE_BYTES
from ...disks.served import ServedDisks
from ...log import log_event
from ...scsi.logical_unit import LogicalUnit
from ...scsi.reservations import NexusKey, ReservationsNotSaved, ReservationType, State, purge
from ...scsi.transport_ids import device_name
from ...server.access.denied_logins import Refusals
from ...storage.base import StorageError
from ...storage.images.orphans import NO_IMAGES, Images
from ...storage.images.snapshots import COPY_LIMIT_BYTES
from ..control import ControlError, Handler, Json, one_at_a_time
from ..schema import ReservationReport
from .backup import BackupRequests
from .snapshots import SnapshotRequests, initiators_of, unknown_disk

_log = logging.getLogger(__name__)


def operator_requests(disks: ServedDisks, refusals: Refusals) -> dict[str, Handler]:
    """The handlers of all requests, by name."""

    async def refused_logins(request: Json) -> Json:
        """Who was refused lately, newest last."""
        return {"refused_logins": [asdict(refusal) for refusal in refusals]}

    return {
        "refused_logins": refused_logins,
        **disk_requests(disks),
    }


def disk_requests(
    disks: ServedDisks,
    *,
    merge_limit_bytes: int | None = COPY_LIMIT_BYTES,
    others: Images = NO_IMAGES,
) -> dict[str, Handler]:
    """The handlers of requests about disks. For the options see `SnapshotRequests`."""
    snapshots = SnapshotRequests(disks, merge_limit_bytes, others)
    backups = BackupRequests(disks)
    return {**DiskRequests(disks).handlers, **snapshots.handlers, **backups.handlers}


class DiskRequests:
    """Requests about reservations, sizes and devices."""

    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks
        self._units = disks.units
        self.handlers: Mapping[str, Handler] = {
            "reservations": self._reservations,
            "purge": one_at_a_time(disks.changing, self._purge),
            "clear_lost": one_at_a_time(disks.changing, self._clear_lost),
            "resize": one_at_a_time(disks.changing, self._resize),
            "accept_device": one_at_a_time(disks.changing, self._accept_device),
        }

    async def _reservations(self, request: Json) -> Json:
        """The registrations and the reservation of every disk."""
        return {"disks": [report_of(unit) for unit in self._units.values()]}

    async def _purge(self, request: Json) -> Json:
        """Remove the registrations of an `initiator` from all disks. Gives their number by disk.

        `dry_run`: only count them. Then `freed` has the disks that nobody would have reserved.
        """
        initiator = str(request.get("initiator", ""))
        if request.get("dry_run"):
            return self._would_purge(initiator)
        purged: dict[str, int] = {}
        for name, unit in self._units.items():
            try:
                count = await unit.purge_registrations(initiator)
            except ReservationsNotSaved as error:
                done = ", ".join(purged) or "none"
                raise ControlError(
                    f"disk {name!r}: {error}; disks that are already purged: {done}"
                ) from error
            if count:
                purged[name] = count
        return {"purged": purged}

    def _would_purge(self, initiator: str) -> Json:
        purged: dict[str, int] = {}
        freed = []
        for name, unit in self._units.items():
            before, result = unit.reservations, purge(unit.reservations, initiator)
            if result.aborts:
                purged[name] = len(result.aborts)
                if before.reservation is not None and result.state.reservation is None:
                    freed.append(name)
        return {"purged": purged, "freed": freed}

    async def _clear_lost(self, request: Json) -> Json:
        """Serve a `disk` with lost reservations again, without any reservations."""
        unit = self._unit(request.get("disk"))
        try:
            if not await unit.clear_lost_reservations():
                raise ControlError(f"the reservations of disk {unit.name!r} are not lost")
        except ReservationsNotSaved as error:
            raise ControlError(f"disk {unit.name!r}: {error}") from error
        log_event(_log, logging.WARNING, "lost_reservations_cleared", disk=unit.name)
        return {"disk": unit.name}

    async def _resize(self, request: Json) -> Json:
        """Change the size of a `disk` to `size_bytes`, and tell the hosts (2A/09).

        `dry_run`: only check it, and say who would be told.
        """
        unit = self._unit(request.get("disk"))
        size_bytes = request.get("size_bytes")
        if not isinstance(size_bytes, int) or size_bytes <= 0 or size_bytes % unit.block_size:
            raise ControlError(
                f"disk {unit.name!r}: the size must be a multiple of {unit.block_size} bytes,"
                f" not {size_bytes}"
            )
        if size_bytes > MAX_SIZE_BYTES:
            raise ControlError(
                f"disk {unit.name!r}: the size must be at most {MAX_SIZE_BYTES} bytes"
            )
        if unit.read_only and unit.store.is_ready:
            raise ControlError(f"disk {unit.name!r} is read-only")
        before_bytes = unit.store.size_bytes
        answer = {"disk": unit.name, "before_bytes": before_bytes, "size_bytes": size_bytes}
        if request.get("dry_run"):
            return {**answer, "initiators": initiators_of(unit)}
        try:
            await self._disks.by_name[unit.name].resize(size_bytes)
        except StorageError as error:
            kept = unit.store.size_bytes == before_bytes
            what = "keeps its size" if kept else "has its new size, but a crash may undo that"
            raise ControlError(f"disk {unit.name!r} {what}: {error}") from error
        log_event(_log, logging.INFO, "resized", disk=unit.name, size_bytes=size_bytes)
        return answer

    async def _accept_device(self, request: Json) -> Json:
        """Serve a `disk` whose block device was replaced. Gives the `device` that it is now.

        `dry_run`: only say that.
        """
        disk = self._disks.by_name[self._unit(request.get("disk")).name]
        try:
            device = await disk.accept_device(dry_run=bool(request.get("dry_run")))
        except StorageError as error:
            raise ControlError(f"disk {disk.name!r}: {error}") from error
        return {"disk": disk.name, "device": device}

    def _unit(self, name: object) -> LogicalUnit:
        unit = self._units.get(str(name))
        if unit is None:
            raise unknown_disk(name, self._units)
        return unit


def report_of(unit: LogicalUnit) -> ReservationReport:
    """The `report` of a disk that is served."""
    connected = {nexus.key for nexus in unit.attentions.nexuses}
    holder = unit.reserved_by
    return report(
        unit.name, unit.reservations, connected, holder.initiator_port_name if holder else None
    )


_TYPE_NAMES: Mapping[ReservationType, str] = {  # as in SPC-5 table 182
    ReservationType.WRITE_EXCLUSIVE: "Write Exclusive",
    ReservationType.EXCLUSIVE_ACCESS: "Exclusive Access",
    ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY: "Write Exclusive - Registrants Only",
    ReservationType.EXCLUSIVE_ACCESS_REGISTRANTS_ONLY: "Exclusive Access - Registrants Only",
    ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS: "Write Exclusive - All Registrants",
    ReservationType.EXCLUSIVE_ACCESS_ALL_REGISTRANTS: "Exclusive Access - All Registrants",
}


def report(
    disk: str,
    state: State,
    connected: Collection[NexusKey] | None = None,
    reserved_by: str | None = None,
) -> ReservationReport:
    """The reservations of a disk as plain values, for the command line.

    `connected`: the nexuses that have a session; None if no server is running. `reserved_by`: the
    initiator port that has reserved the disk with RESERVE (SPC-2).
    """
    reservation = state.reservation
    return {
        "disk": disk,
        "lost": state.lost,
        "generation": state.generation,
        "aptpl": state.aptpl,
        "type": _TYPE_NAMES[reservation.type] if reservation is not None else None,
        "reserved_by": reserved_by,
        "registrations": [
            {
                "initiator": device_name(nexus[0]),
                "initiator_port": nexus[0],
                "target_port": nexus[1],
                "key": f"{key:#018x}",
                "holder": state.is_holder(nexus),
                "connected": None if connected is None else nexus in connected,
            }
            for nexus, key in sorted(state.registrations.items())
        ],
    }
