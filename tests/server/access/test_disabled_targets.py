import asyncio

import pytest

from pyiscsi_target.admin.control import ControlError, ask, asking
from pyiscsi_target.client import LoginRefused
from pyiscsi_target.server import connections
from pyiscsi_target.server.access.acl import Source
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.open import open_image
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


async def test_a_disabled_target_is_offline_and_keeps_its_reservation(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "LOGOUT_TIMEOUT_S", 0)

    def configure(enabled):
        return config_of(
            tmp_path, targets={TARGET: {"enabled": enabled, "initiators": [INITIATOR]}}
        )

    async def request(name):
        return await asyncio.to_thread(ask, tmp_path / "state", name)

    async with serving(configure(True), tmp_path) as live:
        peer = await live.log_in()
        await reserve_out(peer, REGISTER, 0, 7)
        await reserve_out(peer, RESERVE, 7)
        configure(False)
        assert (await request("reload"))["applied"]
        with pytest.raises(LoginRefused):
            await live.log_in()
        assert live.app.running.targets.visible_targets(INITIATOR, Source("127.0.0.1")) == []
        status = await request("status")
        assert not status["targets"][0]["enabled"]
        assert status["sessions"] == status["missing"] == []
        assert {one["kind"] for one in status["problems"]} == {"initiator_refused"}
        configure(True)
        await request("reload")
        await live.log_in()
        (registration,) = (await request("status"))["disks"][0]["reservations"]["registrations"]
        assert registration["holder"]
        assert registration["connected"]


async def test_an_empty_server_has_no_alerts(tmp_path):
    async with serving(config_of(tmp_path, disks={}, targets={}), tmp_path):
        assert (await asyncio.to_thread(ask, tmp_path / "state", "status"))["problems"] == []


DISKS = {
    "disk": {"path": "disk.vhdx", "size": "8 MiB"},
    "memory": {"path": "ram:", "size": "1 MiB"},
}


def configure(directory, *, enabled, disks=DISKS):
    return config_of(directory, disks=disks, targets={TARGET: {"enabled": enabled}})


async def request(directory, name, **arguments):
    return await asyncio.to_thread(ask, directory / "state", name, **arguments)


def is_locked(image):
    try:
        open_image(image, read_only=False).close_blocking()
    except StorageError:
        return True
    return False


@pytest.mark.slow
async def test_disabling_releases_images_and_keeps_all_data(tmp_path):
    async with serving(configure(tmp_path, enabled=True), tmp_path) as live:
        for unit in live.app._units.values():
            await unit.store.write(0, [b"x" * 512])
        configure(tmp_path, enabled=False)
        await request(tmp_path, "reload")
        assert not is_locked(tmp_path / "disk.vhdx")
        status = await request(tmp_path, "status")
        assert status["problems"] == []
        assert status["disks"][0]["size_bytes"] == 8 << 20
        configure(tmp_path, enabled=True)
        await request(tmp_path, "reload")
        assert is_locked(tmp_path / "disk.vhdx")
        for unit in live.app._units.values():
            await unit.store.read(0, data := memoryview(bytearray(512)))
            assert data == b"x" * 512


@pytest.mark.slow
async def test_operations_open_a_released_image_only_while_they_run(tmp_path):
    image = tmp_path / "disk.vhdx"
    async with serving(configure(tmp_path, enabled=False), tmp_path) as live:
        assert not is_locked(image)
        await request(tmp_path, "resize", disk="disk", size_bytes=16 << 20)
        await request(tmp_path, "snapshot", disks=["disk"], snapshot="one")
        assert (tmp_path / "disk@one.vhdx").exists()
        assert not is_locked(image)

        def back_up():
            with asking(tmp_path / "state", "backup", yields=False) as (response, _):
                return response

        assert [disk["name"] for disk in (await asyncio.to_thread(back_up))["disks"]] == ["disk"]
        await live.until(lambda: live.app._disks.by_name["disk"].store is None)

        configure(
            tmp_path, enabled=False, disks={**DISKS, "disk": {**DISKS["disk"], "size": "32 MiB"}}
        )
        await request(tmp_path, "reload")
        with open_image(image, read_only=False) as store:
            assert store.size_bytes == 32 << 20


@pytest.mark.slow
async def test_target_cannot_be_enabled_while_another_program_uses_its_image(tmp_path):
    async with serving(configure(tmp_path, enabled=False), tmp_path) as live:
        live.allowed_error = "reload_failed"
        configure(tmp_path, enabled=True)
        with open_image(tmp_path / "disk.vhdx", read_only=False), pytest.raises(ControlError):
            await request(tmp_path, "reload")
        assert not (await request(tmp_path, "status"))["targets"][0]["enabled"]
        assert (await request(tmp_path, "reload"))["applied"]
        await live.log_in()


@pytest.mark.slow
async def test_disabling_keeps_a_deleted_image_open(tmp_path):
    """The open file is the only copy of its data."""
    async with serving(configure(tmp_path, enabled=True), tmp_path) as live:
        live.allowed_error = "disk_file_lost"
        (tmp_path / "disk.vhdx").unlink()
        configure(tmp_path, enabled=False)
        assert (await request(tmp_path, "reload"))["applied"]
        assert live.app._units["disk"].store.is_ready


@pytest.mark.slow
async def test_image_that_was_expanded_meanwhile_is_served_with_its_new_size(tmp_path):
    async with serving(configure(tmp_path, enabled=False), tmp_path) as live:
        async with open_image(tmp_path / "disk.vhdx", read_only=False) as store:
            await store.resize(32 << 20)
        configure(
            tmp_path, enabled=True, disks={**DISKS, "disk": {**DISKS["disk"], "size": "32 MiB"}}
        )
        assert (await request(tmp_path, "reload"))["applied"]
        assert live.app._units["disk"].store.size_bytes == 32 << 20
