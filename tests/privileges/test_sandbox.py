"""The sandbox cannot change a checkout, wherever that is."""

from pathlib import Path

import pytest

from scripts.deletion import delete_tree
from tests.privileges.sandbox import Drives, in_sandbox


@pytest.mark.slow
@in_sandbox
def test_a_checkout_on_a_drive_is_read_only_and_is_never_deleted(sandbox):
    """The outer sandbox stands for a machine that has its checkout below /mnt."""
    checkout = Path("/mnt/c/my projects/checkout")
    source = checkout / "source.py"
    checkout.mkdir(parents=True)
    source.write_text("uncommitted")
    drives = Drives(sandbox.drives.stored("/inner"), {checkout})

    drives.save()
    neighbor, link = checkout.with_name("neighbor"), Path("/srv/link")
    neighbor.mkdir()
    link.symlink_to(checkout)
    drives.restore()
    assert not neighbor.exists()
    assert not link.is_symlink()

    with pytest.raises(OSError, match="Read-only"):
        source.unlink()
    with pytest.raises(OSError, match=f"{checkout} is mounted"):
        delete_tree(Path("/mnt/c"))
    assert source.read_text() == "uncommitted"
