"""What uses a device on the server, and the commands that release it."""

import pytest

from pyiscsi_target.storage.devices.uses import together, uses_of

ADVICE = "the server's operating system runs from it, so choose another device"


def commands(uses):
    return [use.command for use in uses if use.command]


def test_mounted_partition_uses_itself_and_its_disk(devices):
    disk = devices.add("sdb")
    first = devices.add("sdb1", disk, partition="1")
    second = devices.add("sdb2", disk, partition="2")
    devices.mount(second, "/srv/my data")
    assert commands(uses_of(disk)) == commands(uses_of(second)) == ["umount '/srv/my data'"]
    assert uses_of(first) == []


def test_partition_of_a_multipath_member_is_in_use(devices):
    disk = devices.add("sdb")
    part = devices.add("sdb1", disk, partition="1")
    devices.stack_on(devices.add("dm-0", dm__uuid="mpath-36", dm__name="mpatha"), disk)
    (use,) = uses_of(part)
    assert (
        str(use) == 'it is a path of the multipath device "mpatha"; set path = "/dev/mapper/mpatha"'
    )


def test_btrfs_mounts_and_swap_are_detected(devices):
    disk, other = devices.add("nvme0n1"), devices.add("vdb")
    devices.mount(disk, "/pool", number="0:47")
    devices.swap("/dev/vdb")
    assert commands(uses_of(disk)) == ["umount /pool"]
    assert commands(uses_of(other)) == [f"swapoff {other.node}"]


def test_stacked_volumes_are_released_from_the_top(devices, tmp_path):
    """The order is: file system, volume group, array."""
    disk = devices.add("sdb")
    array = devices.add("md0", md__level="raid1")
    root = devices.add("dm-1", dm__uuid="LVM-a", dm__name="my--group-root")
    swap = devices.add("dm-2", dm__uuid="LVM-b", dm__name="my--group-swap--1")
    devices.stack_on(array, disk)
    devices.stack_on(root, array)
    devices.stack_on(swap, array)
    devices.mount(root, "/mnt")
    uses = uses_of(disk)
    assert commands(uses) == ["umount /mnt", "vgchange -an my-group", f"mdadm --stop {array.node}"]
    devices.link("disk/by-id/wwn-0x5+1", disk)
    advice = together(uses_of(disk)).advice
    assert f'add "r|^{tmp_path}/dev/disk/by-id/wwn-0x5.1$|" to global_filter' in advice
    (tmp_path / "etc/lvm/devices").mkdir(parents=True)
    (tmp_path / "etc/lvm/devices/system.devices").touch()
    assert f"lvmdevices --deldev {disk.node}" in together(uses_of(disk)).advice


@pytest.mark.parametrize(
    ("uuid", "command"),
    [("CRYPT-LUKS2-17-safe", "cryptsetup close safe"), ("part1-x", "dmsetup remove safe")],
)
def test_device_mapper_holders_get_a_removal_command(devices, uuid, command):
    disk = devices.add("sdb")
    devices.stack_on(devices.add("dm-1", dm__uuid=uuid, dm__name="safe"), disk)
    assert commands(uses_of(disk)) == [command]


@pytest.mark.parametrize("folder", ["/", "/boot/efi"])
def test_no_command_is_suggested_for_the_system_disk(devices, folder):
    disk = devices.add("sda")
    root, data = (
        devices.add(f"dm-{name}", dm__uuid="LVM-1", dm__name=f"debian-{name}") for name in "ab"
    )
    for volume in (data, root):
        devices.stack_on(volume, disk)
    devices.mount(data, "/srv")
    devices.mount(root, folder)
    (use,) = uses_of(disk)
    assert str(use) == (f"{root.node} is mounted at {folder}; {ADVICE}")
