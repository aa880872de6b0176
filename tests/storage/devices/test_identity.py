import pytest

from pyiscsi_target.storage.devices.identity import (
    DeviceIdentity,
    device_with,
    identity_of,
    persistent_link,
)


@pytest.mark.parametrize(
    ("name", "attributes", "identity"),
    [
        ("sda", {"device__wwid": "naa.5002538e40a1b2c3"}, "naa.5002538e40a1b2c3"),
        ("sdb", {"device__wwid": "t10.ATA     ST500  9VM1"}, "t10.ATA     ST500  9VM1"),
        ("sdc", {"device__vpd_pg80": "\0\x80\0\x06 S4711"}, "S4711"),
        ("nvme0n1", {"wwid": "eui.0025385b71b0a1b2"}, "eui.0025385b71b0a1b2"),
        ("vda", {"serial": "volume-17"}, "volume-17"),
        ("mmcblk0", {"device__cid": "1b534d30303030"}, "1b534d30303030"),
        ("dm-3", {"dm__uuid": "LVM-qA3dW8", "dm__name": "vg-a"}, "LVM-qA3dW8"),
        ("dm-4", {"dm__uuid": "mpath-36001405a"}, "mpath-36001405a"),
        ("md127", {"md__uuid": "6e9c5b1d-0f"}, "6e9c5b1d-0f"),
        ("rbd0", {"device__image_id": "10f4c8a1b2"}, "10f4c8a1b2"),
        ("loop7", {"loop__backing_file": "/srv/a b.img (deleted)"}, "/srv/a b.img"),
        # These have no persistent identity.
        ("sdc", {"device__model": "Virtual disk"}, None),
        ("vdb", {"serial": ""}, None),
        ("md0", {"md__uuid": "00000000-0000-0000-0000-000000000000"}, None),
        ("dm-5", {"dm__uuid": "part1-devnode_7:0_Wh5pYvM"}, None),
        ("zd16", {}, None),
        ("nbd0", {"pid": "17"}, None),
    ],
)
def test_identity_comes_from_a_persistent_sysfs_attribute(devices, name, attributes, identity):
    """It never depends on data that hosts can write."""
    device = devices.add(name, **attributes)
    assert identity_of(device).primary == identity
    if identity is not None:
        assert device_with(identity_of(device)) == device


def test_usb_stick_is_identified_by_its_usb_serial_number(devices):
    stick = devices.add("sdd", device__model="Flash")
    plug = stick.folder.parents[1]
    (plug / "idProduct").write_text("5567\n")
    (plug / "serial").write_text("4C530001\n")
    assert identity_of(stick).primary == "4C530001"


def test_partition_is_identified_by_its_disk_and_start_sector(devices):
    """Its number changes when another one is deleted."""
    disk = devices.add("sda", device__wwid="naa.5")
    first, second = (
        devices.add(f"sda{number}", disk, partition=str(number), start=str(number << 11))
        for number in (1, 2)
    )
    assert identity_of(first).primary == "naa.5, from sector 2048"
    assert identity_of(second).primary == "naa.5, from sector 4096"


@pytest.mark.parametrize(
    ("name", "links", "best"),
    [
        (
            "sda",
            ["by-id/ata-ST500_9VM1", "by-id/wwn-0x5000c500a1", "by-uuid/12-34"],
            "disk/by-id/wwn-0x5000c500a1",
        ),
        ("dm-0", ["by-id/dm-name-vg-a", "by-id/dm-uuid-LVM-q"], "disk/by-id/dm-uuid-LVM-q"),
        ("vda", ["by-id/virtio-17", "by-path/pci-0000:00"], "disk/by-id/virtio-17"),
        ("sdb", ["by-id/lvm-pv-uuid-qA3d", "by-partuuid/12-34"], None),
        ("zd0", ["../zvol/tank/vm/data"], "zvol/tank/vm/data"),
    ],
)
def test_most_persistent_link_is_chosen(devices, name, links, best):
    """A link derived from data that hosts write may later point to another device."""
    device = devices.add(name)
    devices.link("disk/by-id/aaa-of-another", devices.add("sdz"))
    for link in links:
        devices.link(f"disk/{link}", device)
    found = persistent_link(device)
    assert (found and str(found).partition("/dev/")[2]) == best


def test_a_usb_stick_does_not_inherit_the_serial_number_of_its_hub(devices):
    assert identity_of(devices.add_usb("sdd", None)).primary is None


def test_a_hidden_nvme_path_is_not_a_second_device(devices):
    devices.add("nvme0c0n1", wwid="eui.17", hidden="1")
    namespace = devices.add("nvme0n1", wwid="eui.17", hidden="0")
    link = devices.link("disk/by-id/nvme-eui.17", namespace)
    assert device_with(identity_of(namespace)) == namespace
    assert persistent_link(namespace) == link


def test_paths_of_a_multipath_device_may_share_a_wwn(devices):
    paths = [devices.add(name, device__wwid="naa.6001") for name in ("sda", "sdb")]
    devices.stack_on(devices.add("dm-0", dm__uuid="mpath-36001"), *paths)
    link = devices.link("disk/by-id/wwn-0x6001", paths[0])
    assert persistent_link(paths[0]) == link


def test_drives_in_one_enclosure_differ_but_a_drive_may_change_enclosures():
    recorded = DeviceIdentity("naa.5", ("drive-1", "bridge-1"))
    assert recorded.matches(DeviceIdentity("naa.5", ("drive-1", "bridge-2")))
    assert recorded.matches(DeviceIdentity("naa.5", ("bridge-1",)))
    assert not recorded.matches(DeviceIdentity("naa.5", ("drive-2", "bridge-1")))
