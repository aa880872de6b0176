"""`target list`, `disk list`, `initiator list` and `initiator dismiss`."""

import os
from pathlib import Path

import pytest

from pyiscsi_target.admin.actions.disk_inventory import list_disks
from pyiscsi_target.client import Initiator, LoginRefused, Portal, Session
from tests.support.frontends.commands import fails, listed, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.capabilities import HOLES, needs

NODE1, NODE2, DENIED = (f"iqn.1991-05.com.microsoft:{it}.lab" for it in ("node1", "node2", "x"))
DISKS = {
    "data": {"path": "data.vhdx", "size": 64 * MIB},
    "quorum": {"path": "quorum.vhd", "size": 2 * MIB, "kind": "fixed"},
    "raw": {"path": "raw.img", "size": MIB, "serial": "MINE"},
    "memory": {"path": "ram:", "size": MIB},
}


@pytest.mark.slow
@needs(HOLES)
async def test_disk_list_is_the_same_with_and_without_a_server(tmp_path):
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    new = await listed("disk", file)
    assert [(one["wwn"], one["problem"]) for one in new.values()] == [(None, None)] * 4
    assert not config.server.state_dir.exists()
    async with (
        serving(config, tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET, Initiator()) as session,
    ):
        await succeeds("disk", "snapshot", "monday", "raw", "--config", file)
        running = await listed("disk", file)
        for lun, disk in enumerate(running.values()):
            assert (await session.vital_product_data(lun, 0x80))[4:].decode() == disk["serial"]
            assert bytes.fromhex(disk["wwn"]) in await session.vital_product_data(lun, 0x83)
            assert disk["luns"] == [{"target": TARGET, "target_display_name": "disks", "lun": lun}]
    stopped = await listed("disk", file)
    for disks in (running, stopped):
        assert [
            (one["format"], one["provisioning"], one["size_bytes"]) for one in disks.values()
        ] == [
            ("vhdx", "dynamic", 64 * MIB),
            ("vhd", "fixed", 2 * MIB),
            ("raw", "dynamic", MIB),
            ("ram", None, MIB),
        ]
        assert [one["name"] for one in disks["raw"]["snapshots"]] == ["monday"]
        assert disks["data"]["wwn"] == running["data"]["wwn"]
    (tmp_path / "data.vhdx").write_bytes(b"garbage")
    (tmp_path / "quorum.vhd").unlink()
    table = await succeeds("disk", "list", "--config", file)
    assert "MINE" in table.stdout
    assert table.stdout.endswith("The server is not running.\n")
    assert [line.split(":")[0] for line in table.stderr.splitlines()] == [
        'Disk "data"',
        'Disk "quorum"',
    ]


def test_a_directory_is_listed_once_for_all_its_disks(tmp_path, monkeypatch):
    disks = {f"d{number}": {"path": f"d{number}.img"} for number in range(50)}
    for name in disks:
        (tmp_path / f"{name}.img").write_bytes(bytes(512))
        (tmp_path / f"{name}@a.img").touch(0o444)
    config, listings = config_of(tmp_path, disks=disks), []

    def counted(function):
        return lambda path: listings.append(Path(path)) or function(path)

    with monkeypatch.context() as patch:  # pytest needs these functions to remove `tmp_path`
        patch.setattr(os, "listdir", counted(os.listdir))
        patch.setattr(os, "scandir", counted(os.scandir))
        found = list_disks(config, tmp_path / "config.toml", None)
    assert [len(disk["snapshots"]) for disk in found] == [1] * 50
    assert listings.count(tmp_path) == 1


async def test_lists_show_allowed_connected_and_denied_initiators(tmp_path):
    rules = [NODE1, NODE2, "192.0.2.0/24", {"name": "iqn.2026-*", "address": "127.0.0.1"}]
    config = config_of(tmp_path, targets={TARGET: {"initiators": rules}})
    file = tmp_path / "config.toml"
    async with serving(config, tmp_path) as live:
        portal = Portal(*live.address())
        with pytest.raises(LoginRefused):
            await Session.connect(portal, TARGET, Initiator(name=DENIED)).__aenter__()
        async with (
            Session.connect(portal, TARGET, Initiator(name=NODE1)),
            Session.connect(portal, TARGET, Initiator()),
        ):
            target = (await listed("target", file))[TARGET]
            assert [(one["kind"], one["connected"]) for one in target["initiators"]] == [
                ("name", [NODE1]),
                ("name", []),
                ("address", []),
                ("pattern", [Initiator().name]),
            ]
            assert f"{NODE1} (connected)" in (await succeeds("target", "list", file)).stdout
            states = {
                it["short_name"]: it["state"] for it in (await listed("initiator", file)).values()
            }
            assert states == {
                "node1": "connected",
                "node2": "disconnected",
                "x": "denied",
                "client": "connected",
            }
        await succeeds("initiator", "dismiss", file, "x", "--dry-run")
        assert "denied at" in (await succeeds("initiator", "list", file)).stdout
        await succeeds("initiator", "dismiss", file, "x")
        assert DENIED not in await listed("initiator", file)
        assert "no denied login" in await fails("initiator", "dismiss", file, "x", status=1)
    assert [one["state"] for one in (await listed("initiator", file)).values()] == [None, None]
    for rule in target["initiators"]:  # `deny` accepts every entry as it is listed
        await succeeds("deny", file, rule["rule"])
    assert (await listed("target", file))[TARGET]["initiators"] == []
