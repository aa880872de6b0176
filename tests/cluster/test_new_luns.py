"""The same commands build the same lab, unless a host may still expect another disk at a LUN."""

import json
from contextlib import AsyncExitStack, closing

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.hosts.record import HostRecord
from pyiscsi_target.scsi.stale_hosts import Cause
from pyiscsi_target.server.transport import liveness
from pyiscsi_target.state.store import StateReader, StateStore
from tests.support.frontends.commands import command, succeeds
from tests.support.scenarios.stale_hosts import LINUX, NODE, Lab, read, write
from tests.support.servers.server import TARGET

running_or_stopped = pytest.mark.parametrize("is_running", [True, False])


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Lab(tmp_path, monkeypatch)


@pytest.fixture
def impatient(monkeypatch):
    """Count a session as silent as soon as it is pinged. No session of the test may respond."""
    monkeypatch.setattr(liveness, "NO_RESPONSE_S", 0)


@pytest.fixture
async def after_power_off(lab, is_running):
    """The lab, whose node has had both disks and has disconnected without a logout."""
    async with AsyncExitStack() as server:
        await server.enter_async_context(lab.serving())
        await lab.leave(await lab.connect())
        await lab.hosts.save()
        if not is_running:
            await server.aclose()
        yield lab


async def add(lab, name):
    return await lab.run(f"disk add {name} 1MiB --format vhdx")


async def retire(lab, *options):
    return await succeeds("reservations", lab.file, "--clear-lost", "node1", *options)


async def stale_hosts(lab):
    status = json.loads((await command("status", lab.file, "--json")).stdout)
    return {host for disk in status["disks"] for host in disk["stale_hosts"]}


# The choice


@pytest.mark.slow(after=2)
@running_or_stopped
@pytest.mark.parametrize("names", [("first", "second"), ("data", "second"), ("logs", "data")])
async def test_rebuilt_target_gets_luns_0_and_1_again(after_power_off, names):
    lab = after_power_off
    for name in ("data", "logs"):
        await lab.run(f"disk detach {name}")
    assert [(await add(lab, name))["lun"] for name in names] == [0, 1]


@running_or_stopped
@pytest.mark.parametrize(
    ("removed", "added", "lun"), [("data", "new", 0), ("logs", "logs", 1), ("logs", "new", 2)]
)
async def test_lun_of_a_remembered_host_is_reused_only_for_lun_0_or_a_namesake(
    after_power_off, removed, added, lun
):
    lab = after_power_off
    await lab.run(f"disk detach {removed}")
    for option in ("--dry-run", ""):
        result = await lab.run(f"disk add {added} 1MiB --format vhdx {option}")
        assert result["lun"] == lun
        assert (f"LUN 1, where {NODE}" in str(result["warnings"])) == (lun == 2)


async def test_host_is_stale_on_the_replacement_that_takes_its_lun_until_it_reboots(lab):
    async with lab.serving():
        await lab.leave(await lab.connect(isid=LINUX))
        await lab.run("disk detach data")
        assert (await add(lab, "new"))["lun"] == 0
        saved = await lab.connect(isid=LINUX, cmd_sn=9)
        await read(saved, 0)
        assert not await write(saved)
        await lab.leave(saved)
        assert await write(await lab.connect(isid=LINUX))


async def test_lun_is_not_avoided_for_a_host_that_has_had_this_very_disk_there(lab):
    async with lab.serving():
        await lab.leave(await lab.connect())
        await lab.run("disk unmap logs")
        await lab.run("disk add scratch 1MiB --lun 1")
        await lab.run("disk detach scratch")
        assert (await lab.run("disk map logs"))["lun"] == 1
        assert await write(await lab.connect(), lun=1)


async def test_avoided_lun_is_used_if_no_other_is_free(lab, monkeypatch):
    monkeypatch.setattr("pyiscsi_target.admin.actions.disks.luns._AUTOMATIC_LUNS", range(2))
    async with lab.serving():
        await lab.leave(await lab.connect())
        await lab.run("disk detach logs")
        assert (await add(lab, "new"))["lun"] == 1


@pytest.mark.parametrize("is_removed_while_running", [False, True])
async def test_stopped_server_avoids_only_the_luns_that_it_served_last(
    lab, is_removed_while_running
):
    async with lab.serving():
        if is_removed_while_running:
            await lab.run("disk detach logs")
    if not is_removed_while_running:
        await lab.run("disk detach logs")
    added = await add(lab, "new")
    assert added["lun"] == (1 if is_removed_while_running else 2)
    assert ("saved" in str(added["warnings"])) != is_removed_while_running


async def test_disk_gets_its_former_lun_under_another_name_and_the_command_says_why(lab):
    lab.configure(luns={0: "data", 5: "logs"})
    async with lab.serving():
        pass
    await lab.run("disk unmap logs")
    await lab.run("disk rename logs journal")
    for options in (["--dry-run"], []):
        result = await succeeds("disk", "map", lab.file, "journal", *options)
        assert "LUN 5 instead of LUN 1, because that is its previous LUN" in result.output


@pytest.mark.slow(after=1)
@running_or_stopped
async def test_command_that_leaves_no_lun_0_names_the_initiators_that_fail(after_power_off):
    (warning,) = (await after_power_off.run("disk unmap data"))["warnings"]
    assert all(word in warning for word in ("iPXE", "macOS", "/0"))


# Open sessions


@pytest.mark.parametrize("name", ["new", "data"])
async def test_lun_0_is_skipped_while_a_session_that_has_lost_it_responds(lab, name):
    async with lab.serving() as live:
        await lab.connect()
        await lab.run("disk detach data --force")
        async with live.responding():
            added = await add(lab, name)
        assert added["lun"] == 2
        assert f"LUN 0, where {NODE}" in str(added["warnings"])


@pytest.mark.slow(after=1)
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("road", ["disk add", "reload"])
async def test_silent_session_blocks_neither_its_lun_nor_the_reload(lab, road):
    async with lab.serving():
        await lab.connect(isid=LINUX)
        await lab.run("disk unmap data --force")
        if road == "reload":
            lab.configure(luns={0: "logs"})
            await lab.reload()
        else:
            assert (await add(lab, "new"))["lun"] == 0
        assert not await write(await lab.connect(isid=LINUX, cmd_sn=9))


# Retired hosts


@pytest.mark.slow(after=1)
@running_or_stopped
async def test_retired_host_is_left_out_of_restores_and_the_status_but_becomes_stale(
    after_power_off, is_running
):
    lab = after_power_off
    await lab.run("disk snapshot monday data logs")
    restore = "disk restore monday data logs"
    assert "retired" in (await retire(lab, "--dry-run")).output
    assert NODE in str(await lab.run(f"{restore} --dry-run"))
    for _ in range(2):
        assert "retired" in (await retire(lab)).output
    assert NODE not in str(await lab.run(f"{restore} --dry-run"))
    assert NODE not in str(await lab.run(restore))
    async with AsyncExitStack() as server:
        if not is_running:
            lab.config = load_config(lab.file)
            await server.enter_async_context(lab.serving())
        assert not await stale_hosts(lab)
        assert not await write(await lab.connect())
        assert await stale_hosts(lab) == {NODE}


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("boots", [False, True])
@running_or_stopped
async def test_stale_host_that_was_retired_can_write_after_a_boot_but_not_after_a_resume(
    after_power_off, is_running, boots
):
    lab = after_power_off
    await lab.run("disk snapshot monday data logs")
    assert NODE in str(await lab.run("disk restore monday data logs"))
    preview = json.loads((await retire(lab, "--dry-run", "--json")).stdout)
    assert [change["action"] for change in preview["changes"]] == ["retired"]
    assert "resumes" in (await retire(lab)).output
    async with AsyncExitStack() as server:
        if not is_running:
            lab.config = load_config(lab.file)
            await server.enter_async_context(lab.serving())
        assert not await stale_hosts(lab)
        node = await lab.connect()
        if boots:
            await read(node, 0)
        assert await write(node) == boots


async def test_retired_host_keeps_no_lun_but_is_stale_on_the_disk_that_gets_it(lab):
    async with lab.serving():
        await lab.leave(await lab.connect())
        await lab.run("disk detach logs")
        await lab.hosts.save()
        await retire(lab)
        assert (await add(lab, "new"))["lun"] == 1
        assert not await write(await lab.connect(), lun=1)


async def test_login_ends_the_retirement_for_good(lab):
    async with lab.serving(is_killed=True):
        await lab.leave(await lab.connect())
        await lab.hosts.save()
        await retire(lab)
        assert lab.stored()["retired"] == [NODE]
        await lab.connect()
    assert not lab.stored()["retired"]


async def test_connected_host_is_not_retired(lab):
    async with lab.serving() as live:
        await lab.connect()
        live.make_stale(NODE)
        assert "retired" not in (await retire(lab)).output
        assert not lab.hosts.retired


async def test_dismissing_an_initiator_retires_nobody(lab):
    async with lab.serving():
        await lab.leave(await lab.connect())
        await command("initiator", "dismiss", NODE, "--config", lab.file)
        assert not lab.hosts.retired


# The document of earlier releases


@running_or_stopped
async def test_luns_of_an_earlier_release_are_migrated_and_its_document_stays(lab, is_running):
    async with lab.serving():
        pass
    await lab.run("disk unmap logs")
    lab.config = load_config(lab.file)
    earlier = {"targets": {TARGET: {"0": ["data"], "7": ["logs"]}}}
    lab.store({key: value for key, value in lab.stored().items() if key != "last_disks"})
    with closing(StateStore(lab.state)) as state:
        state.save("luns", earlier)
    if is_running:
        async with lab.serving():
            pass
        assert lab.stored()["last_disks"]
    assert (await lab.run("disk map logs"))["lun"] == 7
    assert StateReader(lab.state).load("luns") == earlier


async def test_invalid_document_of_an_earlier_release_does_not_prevent_the_start(lab):
    with closing(StateStore(lab.state)) as state:
        state.save("luns", {"targets": {TARGET: {"first": 1}}})
    async with lab.serving():
        assert await write(await lab.connect())


def test_stale_host_is_retired_even_if_it_has_no_luns_any_more():
    record = HostRecord()
    record.of_disk("seed").causes[NODE] = Cause.WRITES_LOST
    for host in (NODE, "iqn.2026-11.example.test:unknown"):
        record.clear(host)
    assert record.retired == {NODE}
