"""Only a later backup of the same server has a newer config than a given one."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from pyiscsi_target.admin.last_backups.owners import is_of_same_server


def backup(path, *, seed="one", host="server", config="/lab.toml"):
    manifest = SimpleNamespace(host=host, config=config)
    return SimpleNamespace(path=Path(path), manifest=manifest, seeds={"data": seed})


@pytest.mark.parametrize(
    ("later", "is_same"),
    [
        (backup("vault/2"), True),
        (backup("vault/2", seed="another lab's"), False),
        (backup("vault/2", host="renamed", config="/moved.toml"), True),
        (backup("usb/2"), True),
        (backup("usb/2", seed="another lab's"), False),
        (backup("usb/2", host="twin"), False),
        (backup("usb/2", config="/twin.toml"), False),
    ],
)
def test_one_server_has_the_same_disks_and_the_same_machine_or_destination(later, is_same):
    assert is_of_same_server(backup("vault/1"), later) is is_same
