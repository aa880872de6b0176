"""Names such as /dev/sdb may belong to another device after the host has restarted.

Files stand for the devices here, and a folder for what Linux tells about them.
"""

import asyncio

import pytest

from pyiscsi_target.disks.backend import OpenOptions
from pyiscsi_target.disks.file import File
from pyiscsi_target.disks.file_checks import names_that_change
from pyiscsi_target.disks.identities import DOCUMENT, identities_of, note_image
from pyiscsi_target.disks.images import KnownDisks
from pyiscsi_target.disks.records import DiskRecords
from pyiscsi_target.state.store import StateStore
from pyiscsi_target.storage.base import StorageError
from tests.support.servers.live import config_of
from tests.support.storage.images import MIB, sparse_image
from tests.support.system.fake_devices import FakeDevices


class Machine:
    """A host whose devices get their names anew at each start."""

    def __init__(self, folder, devices):
        self.folder = folder
        self.devices = devices

    def plug(self, path, found, size_bytes=MIB):
        self.devices.plug(self.folder / path, found, size_bytes)

    def start(self, path, *, accepts=False, **keys):
        """Serve the disk at a path once. Raises StorageError."""
        config = config_of(self.folder, disks={"disk": {"path": path, **keys}})
        state = StateStore(config.server.state_dir)
        try:
            identities_of(config.disks, state)
            file = File("disk", DiskRecords(state), self.folder, lambda: None)
            file.configure(config.disks["disk"], config)
            if accepts:
                file.accept_device()
            asyncio.run(file.open(OpenOptions())).close_blocking()
        finally:
            state.close()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, FakeDevices(tmp_path, monkeypatch))


@pytest.mark.parametrize("keys", [{}, {"read_only": True}, {"discard_on_exit": True}])
def test_another_device_has_the_name(machine, keys):
    old = machine.devices.add("sdc", device__wwid="naa.500a")
    link = machine.devices.link("disk/by-id/wwn-0x500a", old)
    new = machine.devices.add("sdb", device__wwid="naa.500b")
    machine.plug("disk", old)
    machine.start("disk", **keys)
    machine.start("disk", **keys)
    machine.plug("disk", new)
    for _ in range(2):
        with pytest.raises(StorageError) as refused:
            machine.start("disk", **keys)
        assert str(refused.value) == (
            f"{machine.folder}/disk: is another device than before: naa.500b instead of naa.500a;"
            f' to serve naa.500a again, set path = "{link}"; if the device was replaced on purpose,'
            " run: pyiscsi-target disk accept-device disk --config CONFIG"
        )
    machine.plug("disk", old)  # as after the next restart
    machine.start("disk", **keys)


def test_a_device_that_was_replaced_on_purpose(machine):
    """A smaller one needs the command that accepts its size, too."""
    old, new = (machine.devices.add(f"vd{name}", serial=name) for name in "ab")
    machine.plug("disk", old, 2 * MIB)
    machine.start("disk")
    machine.plug("disk", new)
    with pytest.raises(StorageError, match=f"disk resize disk {MIB} --config"):
        machine.start("disk", accepts=True)
    with pytest.raises(StorageError, match="disk resize"):
        machine.start("disk")
    machine.plug("disk", new, 2 * MIB)
    machine.start("disk")


def test_a_device_without_a_serial_number(machine):
    """Nothing tells it from others like it, but from one that has a number."""
    nameless = [machine.devices.add(f"sd{name}") for name in "ab"]
    numbered = machine.devices.add("nvme0n1", wwid="eui.17")
    for found in (*nameless, numbered):
        machine.plug("disk", found)
        machine.start("disk")
    machine.plug("disk", nameless[0])
    with pytest.raises(StorageError, match=r"one without a serial number instead of eui\.17"):
        machine.start("disk")
    machine.start("disk", accepts=True)
    machine.start("disk")


def test_another_path_in_the_config(machine):
    """Somebody has chosen that device."""
    for name in "ab":
        machine.plug(name, machine.devices.add(f"vd{name}", serial=name))
        machine.start(name)


def test_a_file_is_no_device(machine):
    sparse_image(machine.folder / "disk", MIB)
    machine.start("disk")
    with pytest.raises(StorageError, match="is no block device"):
        machine.start("disk", accepts=True)


def test_a_device_that_was_detached(machine):
    """Another one at its path gets a name of its own, so that hosts do not take it for the old."""
    old, new = (machine.devices.add(f"vd{name}", serial=name) for name in "ab")
    machine.plug("disk", old)
    machine.start("disk")
    config = config_of(machine.folder, disks={"disk": {"path": "disk"}})
    directory = config.server.state_dir
    note_image("disk", config.disks["disk"], directory)
    path = machine.folder / "disk"
    assert [*KnownDisks(directory).names_of(path)] == ["disk"]
    machine.plug("disk", new)
    assert [*KnownDisks(directory).names_of(path)] == []


def test_the_state_of_an_older_version(machine):
    """It has no device, so the first one that is served counts."""
    old, new = (machine.devices.add(f"vd{name}", serial=name) for name in "ab")
    machine.plug("disk", old)
    machine.start("disk")
    state = StateStore(config_of(machine.folder, disks={}).server.state_dir)
    document = state.load(DOCUMENT)
    assert document is not None
    assert document["disks"]["disk"]["image"].pop("device") == "a"
    state.save(DOCUMENT, document)
    state.close()
    machine.plug("disk", new)
    machine.start("disk")
    machine.plug("disk", old)
    with pytest.raises(StorageError, match="a instead of b"):
        machine.start("disk")


def test_a_name_that_may_change(machine):
    """A link of udev's always leads to the same device."""
    links = {}
    for name, link in {"sdb": "wwn-0x5", "vda": "virtio-7", "nvme0n1": "nvme-eui.1"}.items():
        found = machine.devices.add(name)
        machine.plug(f"dev/{name}", found)
        links[name] = machine.devices.link(f"disk/by-id/{link}", found)
    machine.plug("dev/sdd", machine.devices.add("sdd"))  # has no link
    paths = ["dev/sdb", "dev/vda", links["nvme0n1"], "dev/sdd", "file.img"]
    disks = {str(number): {"path": str(path)} for number, path in enumerate(paths)}
    config = config_of(machine.folder, disks=disks)
    found = dict(names_that_change(config, machine.folder))
    assert [key[1] for key in found] == ["0", "1"]
    assert f"use '{links['sdb']}'" in found["disks", "0", "path"]
