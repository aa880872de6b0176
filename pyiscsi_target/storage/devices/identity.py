"""Persistent IDs of block devices, used to detect that a name now refers to another device.

Linux assigns names such as /dev/sdb in discovery order. The IDs used here come from the device
itself or from the server's administrator. Anything that initiators can write is ignored, because a
copy of a disk has the same file system UUID and the same partition table.

An ID that two devices share identifies neither, unless they are paths to one multipath device.
Cheap USB enclosures often report the same WWN, so all IDs of a device are recorded.
"""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from time import monotonic

from .device import ROOT, Device, all_devices

_ID_ATTRIBUTES = (
    "dm/uuid",  # LVM, multipath, LUKS
    "md/uuid",  # software RAID, on newer kernels
    "wwid",  # NVMe
    "device/wwid",  # SCSI, SATA, iSCSI, Fibre Channel
    "serial",  # virtio
    "device/cid",  # SD cards
    "device/image_id",  # RBD images mapped by the kernel
    "loop/backing_file",
)
_VPD_HEADER_BYTES = 4
_FROM_DEVICE_NUMBER = "devnode_"  # kpartx derives such IDs from device numbers, which change
_PLACEHOLDER_WWNS = ("naa.5000000000000000", "naa.5000000000000001")  # USB bridge defaults
_SCAN_LIFETIME_S = 5

_LINK_DIRECTORIES = ("disk/by-id", "zvol", "rbd")
_PREFERRED_LINKS = ("wwn-", "nvme-eui.", "nvme-uuid.", "dm-uuid-", "md-uuid-")
_WRITTEN_BY_INITIATORS = "lvm-pv-uuid-"


@dataclass(frozen=True, slots=True)
class DeviceIdentity:
    """The IDs by which a device is recognized."""

    primary: str | None
    """The best ID, usually the WWN. None if the device has no persistent ID."""
    serials: tuple[str, ...] = ()
    """Further IDs that no other device has, best first. They matter if `primary` is not unique."""

    def __str__(self) -> str:
        if self.primary is None:
            return "a device without a serial number"
        return f"{self.primary} (serial number {self.serials[0]})" if self.serials else self.primary

    def matches(self, other: DeviceIdentity) -> bool:
        """Return whether both identify the same device.

        The primary IDs must be equal. If both identities have `serials`, the first serial of either
        one must appear in the other. The remaining serials may differ, so that a drive can move to
        another enclosure. The match need not be first in both lists, because a list omits the
        serials that another device shares.
        """
        if self.primary is None or self.primary != other.primary:
            return False
        if not (self.serials and other.serials):
            return True
        return self.serials[0] in other.serials or other.serials[0] in self.serials


def identity_of(device: Device) -> DeviceIdentity:
    """Return the IDs of a device. Blocking."""
    ids = _ids(device.disk)
    if not ids:
        return DeviceIdentity(None)
    return DeviceIdentity(_with_offset(ids[0], device), tuple(_unshared(ids[1:])))


def is_device(identity: DeviceIdentity, device: Device) -> bool:
    """Return whether a recorded identity belongs to this device. Blocking."""
    current = identity_of(device)
    if current.primary is not None:
        return identity.matches(current)
    # Earlier releases recorded a hub's serial number for a USB device that has none.
    return identity.primary in [
        _with_offset(serial, device) for serial in _usb_serials(device.disk)
    ]


def device_with(identity: DeviceIdentity) -> Device | None:
    """Return the device that has this identity, or None if it is missing or ambiguous."""
    found = [device for device in all_devices() if identity.matches(identity_of(device))]
    return found[0] if len(found) == 1 else None


def shared_id(device: Device) -> str | None:
    """Return the device's primary ID if it is not unique, and otherwise None. Blocking."""
    primary = _ids(device.disk)[:1]
    return primary[0] if primary and not _unshared(primary) else None


def persistent_link(device: Device) -> Path | None:
    """Return a link in /dev that always leads to this device, or None if udev created none.

    If the primary ID is shared, only a link that contains a unique serial number qualifies.
    Failing that, the link for the port to which the device is connected is returned.
    """
    links = _links(device, _LINK_DIRECTORIES)
    if shared_id(device) is not None:
        serials = [serial.replace(" ", "_") for serial in identity_of(device).serials]
        links = [link for link in links if any(serial in link.name for serial in serials)]
        links = links or _links(device, ["disk/by-path"])
    return min(
        links, key=lambda link: (not link.name.startswith(_PREFERRED_LINKS), link), default=None
    )


def _links(device: Device, directories: Sequence[str]) -> list[Path]:
    node = device.node.resolve()
    return [
        link
        for directory in directories
        for link in (ROOT / "dev" / directory).rglob("*")
        if link.resolve() == node and not link.name.startswith(_WRITTEN_BY_INITIATORS)
    ]


def _with_offset(disk_id: str, device: Device) -> str:
    """Return `disk_id`, followed by the start sector if the device is a partition.

    The start identifies a partition, because its number can change and its UUID is disk content.
    """
    return disk_id if device.disk is device else f"{disk_id}, from sector {device.read('start')}"


def _ids(disk: Device) -> list[str]:
    """Return all persistent IDs of a whole disk, best first."""
    values = [disk.read(attribute).removesuffix(" (deleted)") for attribute in _ID_ATTRIBUTES]
    values.append(disk.read("device/vpd_pg80")[_VPD_HEADER_BYTES:].strip())  # SCSI serial number
    values.append(next(_usb_serials(disk), ""))
    usable = (value for value in values if value.strip("0- ") and _FROM_DEVICE_NUMBER not in value)
    return list(dict.fromkeys(usable))


def _usb_serials(disk: Device) -> Iterator[str]:
    """Yield the serial number of the disk's USB device, then those of the hubs above it."""
    for folder in disk.folder.parents:
        if (folder / "idProduct").exists():
            yield Device(folder).read("serial")


def _unshared(ids: Sequence[str]) -> list[str]:
    """Return the IDs that no second device has."""
    if not ids:
        return []
    directory = ROOT / "sys/class/block"
    names = frozenset(os.listdir(directory)) if directory.is_dir() else frozenset()
    counts = _id_counts(directory, names, monotonic() // _SCAN_LIFETIME_S)
    return [disk_id for disk_id in ids if counts[disk_id] < 2 and disk_id not in _PLACEHOLDER_WWNS]


@lru_cache(maxsize=1)
def _id_counts(*cache_key: object) -> Counter[str]:
    """Count the devices that have each ID. All paths of a multipath device count as one.

    The result is cached briefly, so that opening many disks scans /sys only once.
    """
    owners: set[tuple[str, Device]] = set()
    for disk in all_devices():
        if disk.disk is disk:
            multipath = (
                holder for holder in disk.holders if holder.read("dm/uuid").startswith("mpath-")
            )
            owner = next(multipath, disk)
            owners.update((disk_id, owner) for disk_id in _ids(disk))
    return Counter(disk_id for disk_id, _ in owners)
