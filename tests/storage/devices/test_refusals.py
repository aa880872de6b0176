"""The error messages when Linux does not let the server open a device."""

import errno
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from pyiscsi_target.storage.devices import refusals
from pyiscsi_target.storage.devices.device import Device
from pyiscsi_target.storage.devices.refusals import rule_for, user_name
from pyiscsi_target.storage.file.errors import open_error

Refused = Callable[[int, Device, str], str]


@pytest.fixture
def error_message(monkeypatch):
    """Return a function that formats the error for opening a device by a name."""

    def message(code, device, name):
        monkeypatch.setattr(refusals, "device_at", {Path(name): device}.get)
        return str(open_error(PermissionError(code, "Refused", name), name))

    return message


@pytest.mark.parametrize(
    ("link", "pattern"),
    [
        ("disk/by-id/dm-uuid-LVM-qA3dW8", "disk/by-id/dm-uuid-LVM-qA3dW8"),
        ("disk/by-id/ata-ST 500_[9]*\\x20|\"'", "disk/by-id/ata-ST?500_?9???x20???"),
        ("zvol/tank/vm-ä", "zvol/tank/vm-?"),
    ],
)
def test_permission_error_suggests_a_udev_rule_for_the_device(
    devices, error_message, link, pattern
):
    """A device name cannot break out of the rule or the shell command."""
    device = devices.add("sdb")
    devices.link(link, device)
    rule = f'SUBSYSTEM=="block", SYMLINK=="{pattern}", OWNER="{user_name()}"'
    assert rule_for(device, user_name()) == rule
    message = error_message(errno.EACCES, device, "/dev/vg0/my data")
    commands = shlex.split(message.partition("run as root: ")[2])
    assert commands[:4] == ["echo", rule, ">>", "/etc/udev/rules.d/99-pyiscsi-target.rules"]
    assert commands[-3:] == ["udevadm", "trigger", "--name-match=/dev/vg0/my data"]


def test_without_udev_there_is_no_rule(devices, error_message):
    message = error_message(errno.EACCES, devices.add("sdb"), "/dev/sdb")
    assert message.startswith("/dev/sdb: Refused")
    assert "udev" not in message


def test_busy_device_error_lists_its_users(devices, error_message):
    disk, other = devices.add("sdb"), devices.add("sdc")
    devices.mount(disk, "/srv/a")
    devices.mount(disk, "/srv/b")
    assert error_message(errno.EBUSY, disk, "/dev/sdb") == (
        f"/dev/sdb: Refused: {disk.node} is mounted at /srv/a, and {disk.node} is mounted at"
        " /srv/b; run: umount /srv/a && umount /srv/b"
    )
    assert "fuser -v /dev/sdc" in error_message(errno.EBUSY, other, "/dev/sdc")


def test_errors_of_regular_files_get_no_advice():
    for code in (errno.EACCES, errno.EBUSY):
        assert str(open_error(OSError(code, "Refused"), "a.img")) == "a.img: Refused"
