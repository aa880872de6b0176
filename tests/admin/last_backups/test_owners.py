"""Only a later backup of the same server has a newer config than a given one."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from pyiscsi_target.admin.last_backups.owners import successors_of


def backup(path, *, seed="one", host="server", config="/lab.toml"):
    manifest = SimpleNamespace(host=host, config=config)
    return SimpleNamespace(path=Path(path), manifest=manifest, seeds={"data": seed})


@pytest.mark.parametrize(
    ("later", "is_successor"),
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
def test_successor_has_the_same_disks_and_the_same_machine_or_destination(later, is_successor):
    first = backup("vault/1")
    found = [*successors_of(first, [later, first, backup("vault/0")])]
    assert found == ([later] if is_successor else [])
