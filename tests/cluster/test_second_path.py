"""A stale Linux host that adds a path has not restarted, which its older sessions show."""

import pytest

from pyiscsi_target.scsi.stale_hosts import Cause
from pyiscsi_target.server.transport import liveness
from tests.support.frontends.commands import succeeds
from tests.support.scenarios.stale_hosts import DISKS, LINUX, NODE, Lab, read, write
from tests.support.servers.live import config_of
from tests.support.servers.server import TARGET

SECOND_PATH, THIRD_PATH = LINUX[:5] + b"\2", LINUX[:5] + b"\3"


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Lab(tmp_path, monkeypatch)


def recover(lab):
    return lab.connect(isid=LINUX, cmd_sn=9)


async def test_reply_to_the_ping_makes_the_host_stale_on_all_paths(lab):
    await lab.lose_power()
    async with lab.serving() as live:
        old = await recover(lab)
        new = await lab.connect(isid=SECOND_PATH)
        async with old.responding():
            await live.until(lambda: NODE in lab.unit().stale_hosts.causes)
        await read(new, 0)  # as udev does
        assert not await write(new)
        assert not await write(old)
        assert await write(new, lun=1)
        (alert,) = (alert for alert in lab.alerts() if alert["kind"] == "writes_lost")
        assert "older session from 127.0.0.1" in str(alert)
    async with lab.serving():
        assert lab.unit().stale_hosts.causes == {NODE: Cause.WRITES_LOST}


@pytest.mark.parametrize("paths", [[SECOND_PATH], [SECOND_PATH, THIRD_PATH]])
async def test_write_on_an_older_session_is_refused_even_before_its_reply(lab, paths):
    await lab.lose_power()
    async with lab.serving():
        old = await recover(lab)
        for isid in paths:
            await read(await lab.connect(isid=isid), 0)
        assert not await write(old)


async def test_rebooted_host_writes_while_its_dead_session_is_open_and_after_it_has_closed(lab):
    await lab.lose_power()
    async with lab.serving():
        dead = await recover(lab)
        paths = [await lab.connect(isid=isid) for isid in (SECOND_PATH, THIRD_PATH)]
        assert all([await write(path) for path in paths])
        await lab.leave(dead)
        assert all([await write(path) for path in paths])
        assert not lab.unit().stale_hosts.older_sessions


async def test_host_that_is_not_stale_may_add_a_path(lab):
    async with lab.serving():
        old = await recover(lab)
        new = await lab.connect(isid=SECOND_PATH)
        assert await write(old)
        assert await write(new)


async def test_host_must_log_out_of_all_paths_and_not_one_after_the_other(lab):
    await lab.lose_power()
    async with lab.serving():
        old = await recover(lab)
        new = await lab.connect(isid=SECOND_PATH)
        await old.log_out()
        assert not await write(new)
        await new.log_out()
        assert await write(await lab.connect(isid=THIRD_PATH))
        assert not lab.unit().stale_hosts.older_addresses


async def test_clear_lost_cancels_the_check(lab):
    async with lab.serving() as live:
        old = await recover(lab)
        live.make_stale(NODE)
        await lab.connect(isid=SECOND_PATH)
        await lab.hosts.save()
        await succeeds("reservations", lab.file, "--clear-lost", NODE)
        assert await write(old)


async def test_restore_with_reservations_cancels_the_check(lab, monkeypatch):
    monkeypatch.setattr(liveness, "NO_RESPONSE_S", 0)  # no session responds
    async with lab.serving() as live:
        await lab.run("disk snapshot monday data logs")
        old = await recover(lab)
        live.make_stale(NODE)
        await lab.connect(isid=SECOND_PATH)
        await lab.run("disk restore monday data logs --with-reservations --force")
        assert await write(await old.ready())


async def test_check_covers_a_disk_that_is_detached_meanwhile(lab):
    await lab.lose_power()
    async with lab.serving():
        old = await recover(lab)
        await lab.run("disk detach data --force")
        await lab.connect(isid=SECOND_PATH)
        await lab.hosts.save()
        await old.ready(lun=1)
        async with lab.live.responding():
            await lab.run(f"disk attach {lab.directory / 'data.img'}")
        assert not await write(await old.ready())


@pytest.mark.parametrize(("disk", "is_refused"), [("data", True), ("logs", False)])
async def test_session_on_another_target_counts_only_for_a_disk_of_both(lab, disk, is_refused):
    second = f"{TARGET}-2"
    targets = {TARGET: {"luns": {0: "data"}}, second: {"luns": {0: disk}}}
    lab.config = config_of(lab.directory, disks=DISKS, targets=targets)
    async with lab.serving() as live:
        old = await live.log_in(second, initiator=NODE, isid=LINUX)
        live.make_stale(NODE)
        new = await lab.connect(isid=SECOND_PATH)
        await old.ready()
        assert await write(new) != is_refused
