"""`serve --create-missing` with a new state directory."""

from pyiscsi_target.cli.serve.create_missing import create_missing_images
from tests.support.servers.live import MIB, config_of, serving


async def test_read_only_disk_is_created_too(tmp_path):
    """The server creates the other one itself, so that it can record that it began empty."""
    disks = {
        "read-only": {"path": "read-only.img", "size": MIB, "read_only": True},
        "writable": {"path": "writable.img", "size": MIB},
    }
    config = config_of(tmp_path, disks=disks)
    create_missing_images(config, tmp_path)
    assert [image.name for image in tmp_path.glob("*.img")] == ["read-only.img"]
    async with serving(config, tmp_path) as live:
        assert not live.app.disks_not_ready()
