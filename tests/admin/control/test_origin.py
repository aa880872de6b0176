"""The events of a change record where it came from."""

import asyncio

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.support.frontends.commands import change
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET


def origins(live, name):
    events = live.app.status.report()["events"]
    return [(one.get("origin"), one.get("origin_detail")) for one in events if one["event"] == name]


@pytest.mark.slow
async def test_changes_record_their_origin_and_other_events_do_not(tmp_path, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "ada")
    async with serving_web_api(tmp_path, targets={TARGET: {"initiators": [INITIATOR]}}) as api:
        words = ["allow", str(api.config), f"{INITIATOR}2"]
        assert (await asyncio.to_thread(CliRunner().invoke, main, words)).exit_code == 0
        preview = await api.preview("allow", initiators=[f"{INITIATOR}3"])
        await api.do(preview, client="192.0.2.7")
        await api.live.log_in()
        assert origins(api.live, "config_changed") == [("cli", "ada"), ("token", "192.0.2.7")]
        assert origins(api.live, "login") == [(None, None)]


@pytest.mark.slow
async def test_deleting_a_backup_is_an_event_although_the_server_takes_no_part(tmp_path):
    async with serving_web_api(tmp_path, server={"backup_folder": "backups"}) as api:
        await api.do(await api.preview("backup", folder=str(tmp_path / "backups")), wait_s=60)
        (backup,) = (tmp_path / "backups").glob("2*")
        await api.do(await api.preview("delete-backup", folder=str(backup)), wait_s=60)
        assert origins(api.live, "backup_deleted") == [("token", "127.0.0.1")]


async def test_scheduled_snapshots_are_attributed_to_their_job(tmp_path):
    config = tmp_path / "config.toml"
    disks = {"data": {"path": "data.vhdx", "size": 4 * MIB}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        await change(config, "schedule", "add-snapshots", "hourly", "data")
        await change(config, "schedule", "run", "hourly")
        assert origins(live, "snapshot_taken") == [("job", "hourly")]
