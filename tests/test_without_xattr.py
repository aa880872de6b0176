"""Python has the functions for extended attributes only on Linux."""

from pyiscsi_target.client import Portal, Session
from pyiscsi_target.linux import posix_acl
from tests.support.frontends.commands import change
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET


async def test_vhdx_is_served_snapshotted_and_rescued(tmp_path, monkeypatch):
    for name in ("getxattr", "setxattr", "listxattr", "removexattr"):
        monkeypatch.delattr(f"os.{name}", raising=False)
    file = tmp_path / "config.toml"
    config = config_of(tmp_path, disks={"data": {"path": "data.vhdx", "size": MIB}})
    async with serving(config, tmp_path) as live:
        await change(file, "disk", "snapshot", "one", "data")
        async with Session.connect(Portal(*live.address()), TARGET) as host:
            await host.ready(0)
            await host.write(0, 0, b"x" * 512)
        (tmp_path / "data@one.vhdx").unlink()
        await change(file, "disk", "rescue", "data")
    assert (tmp_path / "data@one.vhdx").exists()
    assert not posix_acl.is_supported(tmp_path)
