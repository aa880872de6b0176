"""What is wrong with a disk, or with its reservations."""

from collections.abc import Collection, Iterator

from ...config.values import format_size
from ...disks.disk import ServedDisk
from ...scsi.transport_ids import device_name
from ...server.access.acl import ConfiguredTargets
from ...server.running_config import RunningConfig
from ...server.stale_registrations import left_registrations
from ..command_line import command_line
from .problem import Problem
from .rescue import rescue

FULL_BYTES = 1 << 20  # with less space than this, writes fail
LOW_SPACE = 0.05  # of the size; configs/alerts.yml has the same


class DiskProblems:
    """Finds the problems of disks. `config_file`: for commands in remedies."""

    def __init__(self, service: RunningConfig, config_file: str) -> None:
        self._service = service
        self._config_file = config_file

    def _command(self, command: str, *words: str) -> str:
        return command_line(command, self._config_file, *words)

    def of(self, disk: ServedDisk) -> Iterator[Problem]:
        """The problems of one disk, the worst one first."""
        yield from self._readiness(disk)
        yield from self._local_writers(disk)
        yield from self._space(disk)
        yield from self._unreserved_writers(disk)
        yield from self._left_registrations(disk)
        yield from self._absent_holder(disk)

    def _readiness(self, disk: ServedDisk) -> Iterator[Problem]:
        name = disk.name
        if disk.why_not_ready is not None:
            yield Problem(
                "disk_not_ready",
                f"Disk {name} does not work: {disk.why_not_ready.removesuffix('.')}.",
                "It is served when it can be opened. After a change of the config, reload it:",
                self._command("reload"),
                disk=name,
                harm=disk.why_not_ready,
            )
        if disk.hangs:
            yield Problem(
                "disk_hangs",
                f"Disk {name} does not answer.",
                f"Its commands wait until the storage of {disk.path or name} answers."
                " Other disks go on.",
                disk=name,
                harm="it does not answer",
            )
        if disk.unit.reservations.lost:
            yield Problem(
                "reservations_lost",
                f"The reservations of disk {name} are lost, so nobody may use it.",
                "Stop all its hosts but one, and serve it without reservations:",
                self._command("reservations", "--clear-lost", name),
                disk=name,
                harm="its reservations are lost",
            )
        if disk.why_not_ready is None and disk.is_file_lost:
            remedy, command = rescue(disk, self._config_file)
            yield Problem(
                "disk_file_lost",
                f"The file of disk {name} was moved, replaced or deleted, and hosts still write to"
                " the old one.",
                remedy,
                command,
                disk=name,
                harm="its file was moved, replaced or deleted",
            )

        harm = getattr(disk.place, "harm", None)
        if disk.why_not_ready is None and harm is not None:
            yield Problem(
                "image_harmed",
                f"Disk {name} works, but could not be opened again: {harm.removesuffix('.')}.",
                "Do that before the server restarts.",
                disk=name,
                harm=harm,
            )

    def _space(self, disk: ServedDisk) -> Iterator[Problem]:
        """Not if the file has all its space already."""
        free_bytes, used_bytes = disk.available_bytes, disk.allocated_bytes
        size_bytes = disk.unit.store.size_bytes
        if (
            disk.why_not_ready is not None
            or disk.unit.read_only
            or free_bytes is None
            or (
                free_bytes >= max(FULL_BYTES, LOW_SPACE * size_bytes)
                and not disk.unit.space_is_low  # hosts were warned
            )
            or (used_bytes or 0) >= size_bytes
        ):
            return
        limit = ", or raise its space_limit" if disk.config.space_limit else ""
        # One entry for all images of a folder: see `summary`
        where = f"on the file system of {disk.path.parent}" if disk.path else "in the Ceph cluster"
        remedy = f"Free space {where}{limit}."
        if free_bytes < FULL_BYTES:
            text = f"No space is left for disk {disk.name}: its writes fail."
            harm = "no space is left, so writes fail"
            yield Problem("disk_full", text, remedy, disk=disk.name, harm=harm)
        else:
            text = (
                f"Disk {disk.name} can grow by only {format_size(free_bytes)}. Without space,"
                " writes fail."
            )
            yield Problem("disk_nearly_full", text, remedy, disk=disk.name)

    def _local_writers(self, disk: ServedDisk) -> Iterator[Problem]:
        """Whether this machine writes to the image of a disk, too, such as by `mount -o loop`."""
        use = disk.used_here
        if disk.why_not_ready is None and use is not None:
            advice = f" Then {use.advice}." if use.advice else ""
            yield Problem(
                "used_here",
                f"Disk {disk.name} is served, but also in use on this machine: {use.text}."
                " Two writers destroy most file systems.",
                f"End that as root, then check the file system on its host.{advice}",
                use.command or None,
                disk=disk.name,
                harm=f"it is also in use on this machine: {use.text}",
            )

    # Nodes

    def _unreserved_writers(self, disk: ServedDisk) -> Iterator[Problem]:
        unit = disk.unit
        hosts = unit.writing_hosts.together
        reserved = unit.reserved_by is not None or unit.reservations.reservation is not None
        if not hosts or reserved or unit.settings.multi_writer:
            return
        yield Problem(
            "two_writers",
            f"{' and '.join(hosts)} have written to disk {disk.name}, and both are still connected."
            " That destroys most file systems.",
            "Disconnect all but one. If the disk is made for several hosts, set multi_writer = true"
            " in its config, and reload it:",
            self._command("reload"),
            disk=disk.name,
            harm="several hosts write to it without a reservation",
        )

    def _left_registrations(self, disk: ServedDisk) -> Iterator[Problem]:
        for port in left_registrations(disk.unit):
            initiator = device_name(port)
            yield Problem(
                "registration_left",
                f"{initiator} is back with another ISID, and its old registration keeps it from"
                f" writing to disk {disk.name}.",
                "Remove that registration:",
                self._command("reservations", "--purge", port),
                disk=disk.name,
                initiator=initiator,
                port=port,
            )

    def _absent_holder(self, disk: ServedDisk) -> Iterator[Problem]:
        """Who has reserved the disk without being there."""
        state = disk.unit.reservations
        if state.reservation is None:
            return
        holders = {device_name(key[0]) for key in state.registrations if state.is_holder(key)}
        removed = held_by_removed(holders, disk.name, self._service.targets, self._config_file)
        present = {nexus.initiator_name for nexus in disk.unit.attentions.nexuses}
        if removed is not None:
            yield removed
        elif holders and holders.isdisjoint(present) and disk.name not in self._service.offline:
            holder = min(holders)
            yield Problem(
                "holder_gone",
                f"{holder} has reserved disk {disk.name}, but is not connected. That can keep other"
                " hosts from writing.",
                "Start that host, or let a cluster move the disk. If the host stays away, remove"
                " its registrations from all disks:",
                self._command("reservations", "--purge", holder),
                disk=disk.name,
                initiator=holder,
            )


def held_by_removed(
    holders: Collection[str], disk: str, targets: ConfiguredTargets, config_file: str
) -> Problem | None:
    """The problem if none of those who have reserved the disk may use it any more."""
    if not holders or any(targets.may_use(holder, disk) for holder in holders):
        return None
    holder = min(holders)
    return Problem(
        "holder_removed",
        f"{holder} may not use disk {disk} any more, but has reserved it. That can keep other hosts"
        " from writing.",
        "Remove its registrations from all disks:",
        command_line("reservations", config_file, "--purge", holder),
        disk=disk,
        initiator=holder,
    )
