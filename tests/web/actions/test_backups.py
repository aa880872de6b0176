"""Backups through the API: jobs, restore, deletion, cancellation, and the permitted directories."""

import asyncio
import contextlib
import shutil
from threading import Event

import pytest

from pyiscsi_target.admin.actions.job_worker import Execution
from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.jobs import operations
from pyiscsi_target.backup.destination import directories_in
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.config.load import load_config
from tests.support.frontends.web_api import PATH, TOKEN, serving_web_api
from tests.support.protocol.peer import PATIENCE_S
from tests.support.servers.live import MIB
from tests.support.storage.backups import damage, read_image, run

OLD, NEW = b"old." * 128, b"new." * 128
OPERATIONS = "/api/operations"


@pytest.fixture
async def page(tmp_path):
    disks = {"data": {"path": "data.img", "size": 8 * MIB}}
    async with serving_web_api(tmp_path, disks=disks, server={"backup_folder": "backups"}) as page:
        page.folder = tmp_path / "backups"
        await write(page, OLD)
        yield page


async def write(page, data):
    peer = await page.live.log_in()
    for block in (0, 4 * MIB // 512):
        assert not (await peer.command(write_16(block, 1), data=data)).status
    await peer.log_out()


async def content(page):
    return await asyncio.to_thread(read_image_file, page.config.with_name("data.img"))


def read_image_file(path):
    data = path.read_bytes()
    return data[:512], data[4 * MIB :][:512]


async def apply(page, action, wait_s=PATIENCE_S, **fields):
    preview = await page.preview(action, **fields)
    return await page.ask(f"{PATH}/{preview['id']}?wait_s={wait_s}", {})


async def back_up(page, **fields):
    status, done = await apply(page, "backup", folder=str(page.folder), **fields)
    assert (status, done["errors"], done["operation"]) == (200, [], None)
    return directories_in(page.folder)[0]


async def finished(page):
    """Wait for the only listed operation, and return it."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            (operation,) = (await page.ask(OPERATIONS))[1]
            if operation["state"] not in ("running", "cancelling"):
                return operation
            await asyncio.sleep(0.02)


async def disk_status(page):
    return (await asyncio.to_thread(ask, page.state_dir, "status"))["disks"][0]


@contextlib.asynccontextmanager
async def paused(page, monkeypatch, step, action, **fields):
    """Start an action, and hold it in the middle of a step during the block."""
    reached, resume, real = Event(), Event(), Execution._step

    @contextlib.contextmanager
    def slow_step(self, name):
        def report(done_bytes, total_bytes):
            if name == step and done_bytes and not reached.is_set():
                reached.set()
                resume.wait()
            advance(done_bytes, total_bytes)

        with real(self, name) as advance:
            yield report

    with monkeypatch.context() as patch:
        patch.setattr(Execution, "_step", slow_step)
        _, started = await apply(page, action, wait_s=0, **fields)
        try:
            assert await asyncio.to_thread(reached.wait, PATIENCE_S)
            yield f"{PATH}/operations/{started['operation']['id']}"
        finally:
            resume.set()


@pytest.mark.slow
async def test_restore_needs_force_while_an_initiator_is_connected(page):
    await back_up(page)
    await write(page, NEW)
    peer = await page.live.log_in()
    request = {"folder": str(page.folder), "disk": "data"}
    preview = await page.preview("restore-disk", **request)
    assert preview["id"] is None
    assert "--" not in preview["harmful"][0]
    async with peer.responding():
        await page.do(await page.preview("restore-disk", force=True, **request))
    assert await content(page) == (OLD, OLD)
    assert (await peer.command(read_16(0, 1), read_bytes=512)).status  # a unit attention
    assert (await page.ask(OPERATIONS))[1] == []


@pytest.mark.slow
async def test_restore_fails_instead_of_using_an_older_backup_than_the_preview(page):
    await back_up(page)
    await write(page, NEW)
    newest = await back_up(page, full=True)
    damage(next(newest.rglob("data.img")), NEW)
    status, _ = await apply(page, "restore-disk", folder=str(page.folder), disk="data")
    assert (status, await content(page)) == (400, (NEW, NEW))
    request = {"action": "restore-disk", "folder": str(page.folder), "disk": "data"}
    _, refusal = await page.ask(body=request)  # the damage is known
    older, remains = refusal["actions"]
    assert remains["arguments"] == {"folder": str(newest), "disk": ["data"], "damaged": True}
    await apply(page, older["action"], **older["arguments"])
    assert await content(page) == (OLD, OLD)


@pytest.mark.slow
async def test_restore_that_is_cancelled_while_verifying_changes_nothing(page, monkeypatch):
    request = {"folder": str(await back_up(page)), "disk": "data"}
    await write(page, NEW)
    async with paused(page, monkeypatch, "verifying", "restore-disk", **request) as path:
        await page.ask(f"{path}/cancel", {})
    assert (await finished(page))["state"] == "cancelled"
    assert (await disk_status(page))["ready"]
    assert await content(page) == (NEW, NEW)


@pytest.mark.slow
async def test_cancelled_restore_keeps_the_disk_offline_until_it_is_repeated(page, monkeypatch):
    page.live.allowed_error = "disk_not_ready"
    request = {"folder": str(await back_up(page)), "disk": "data"}
    await write(page, NEW)
    async with paused(page, monkeypatch, "restoring", "restore-disk", **request) as path:
        disk = await disk_status(page)
        assert (disk["restoring"], disk["ready"]) == (True, False)
        page.restart()
        progress = {}
        while (progress.get("step"), progress.get("total_bytes")) != ("restoring", 2 * MIB):
            await asyncio.sleep(0.01)
            (operation,) = (await page.ask(OPERATIONS, authorization=f"Bearer {TOKEN}"))[1]
            progress = operation["progress"] or {}
        assert (await page.ask(f"{path}/cancel", {}, authorization=f"Bearer {TOKEN}"))[0] == 401
        assert (await page.ask(f"{path}/dismiss", {}))[0] == 400
        assert (await page.ask(f"{path}/cancel", {}))[1]["state"] == "cancelling"
    assert (await finished(page))["state"] == "cancelled"
    await page.live.until(lambda: page.live.events("disk_not_ready"))
    disk = await disk_status(page)
    assert (disk["restoring"], disk["ready"]) == (False, False)
    assert (page.state_dir / "data.restoring").exists()
    assert await page.ask(f"{path}/dismiss", {}) == (200, [])
    assert (await page.ask(f"{path}/cancel", {}))[0] == 404
    assert (await apply(page, "restore-disk", **request))[0] == 200
    assert (await disk_status(page))["ready"]
    assert await content(page) == (OLD, OLD)


async def test_cancelled_restore_that_hangs_is_killed(page, monkeypatch):
    page.live.allowed_error = "disk_not_ready"
    monkeypatch.setattr(operations, "CANCEL_S", 0)
    request = {"folder": str(await back_up(page)), "disk": "data"}
    async with paused(page, monkeypatch, "restoring", "restore-disk", **request) as path:
        await page.ask(f"{path}/cancel", {})
        assert (await finished(page))["state"] == "cancelled"
    await page.live.until(lambda: page.live.events("disk_not_ready"))


async def test_cancelled_backup_leaves_only_the_earlier_ones(page, monkeypatch):
    first = await back_up(page)
    request = {"folder": str(page.folder), "keep": 1, "full": True}
    async with paused(page, monkeypatch, "backing up", "backup", **request) as path:
        await page.ask(f"{path}/cancel", {})
    assert (await finished(page))["state"] == "cancelled"
    assert [one for one in page.folder.iterdir() if one.is_dir()] == [first]


@pytest.mark.slow
async def test_cancelled_clone_leaves_no_file(page, monkeypatch):
    before = {*page.config.parent.glob("*copy*")}
    async with paused(page, monkeypatch, "copying", "clone", disk="data", name="copy") as path:
        await page.ask(f"{path}/cancel", {})
    assert (await finished(page))["state"] == "cancelled"
    assert {*page.config.parent.glob("*copy*")} == before
    assert [*load_config(page.config).disks] == ["data"]


@pytest.mark.slow
async def test_backup_and_verify_respond_immediately_and_list_their_result(page):
    for action in ("backup", "verify-backups"):
        started = await page.do(await page.preview(action, folder=str(page.folder)))
        operation = await finished(page)
        assert (operation["id"], operation["state"]) == (started["operation"]["id"], "succeeded")
        await page.ask(f"{PATH}/operations/{operation['id']}/dismiss", {})
    assert (directories_in(page.folder)[0] / "verified.json").exists()


@pytest.mark.slow
async def test_worker_applies_the_restrictions_of_the_web_ui(page, tmp_path):
    request = {"id": "a", "action": {"action": "backup", "folder": str(tmp_path / "other")}}
    await asyncio.to_thread(ask, page.state_dir, "start_operation", summary={}, **request)
    result = None
    while result is None:
        result = (await asyncio.to_thread(ask, page.state_dir, "operation", id="a"))["result"]
    assert "can use only the config's backup_folder" in result["errors"][0]
    assert not (tmp_path / "other").exists()


@pytest.mark.slow
async def test_deleting_a_base_keeps_the_later_backup_intact(page):
    first = await back_up(page, format="vhdx")
    await write(page, NEW)
    second = await back_up(page)
    preview = await page.preview("delete-backup", folder=str(first))
    assert not preview["warnings"]
    await page.do(preview)
    assert directories_in(page.folder) == [second]
    assert (await asyncio.to_thread(read_image, next(second.rglob("data.vhdx"))))[:512] == NEW
    assert '"data"' in (await page.preview("delete-backup", folder=str(second)))["warnings"][0]


async def test_paths_outside_the_config_are_rejected(page, tmp_path, monkeypatch):
    other = tmp_path / "other"
    await asyncio.to_thread(run, "backup", page.config, other)  # the server now knows it
    (foreign,) = directories_in(other)
    unknown = tmp_path / "backups-2"
    shutil.copytree(other, unknown)
    page.folder.mkdir()
    (page.folder / "link").symlink_to(other)
    (page.folder / foreign.name).symlink_to(foreign)
    (tmp_path / "alias").symlink_to(page.folder)
    monkeypatch.chdir(tmp_path)
    inside = page.folder
    for folder in (
        other,
        unknown,
        inside / "../other",
        inside / "link",
        inside / ".unfinished",
        inside / "2027-01-05T03-00-00Z",
        "backups",
        tmp_path / "alias",
    ):
        await page.refused("backup", folder=str(folder))
        await page.refused("add-backup-job", name="a", folder=str(folder), force=True)
        await page.refused("restore-disk", folder=str(folder), disk="data")
        await page.refused("restore-disk", folder=f"{folder}/{foreign.name}", disk="data")
        await page.refused("delete-backup", folder=f"{folder}/{foreign.name}")
        if folder != other:
            await page.refused("verify-backups", folder=str(folder))
    await page.refused("restore-disk", folder=str(inside), disk="data")
    for action in ("delete-backup", "verify-backups"):
        await page.refused(action, folder=str(inside / foreign.name))
    await page.refused("delete-backup", folder=str(inside))
    listed = (await page.ask("/api/backups"))[1]
    assert listed["permitted"] == [str(inside)]
    assert listed["same_file_system"][str(inside)] == ["data"]

    await asyncio.to_thread(run, "schedule", "add", page.config, "weekly", other)
    await page.preview("restore-disk", folder=str(foreign), disk="data")
    await page.preview("delete-backup", folder=str(foreign))


@pytest.mark.slow
async def test_job_settings_can_be_changed_but_cannot_name_a_program(page):
    async def job_after(**fields):
        await page.do(await page.preview("change-backup-job", name="a", **fields))
        job = load_config(page.config).backup_jobs["a"]
        return job.time, job.day, job.keep

    await page.do(await page.preview("add-backup-job", name="a", folder=str(page.folder), keep=7))
    assert await job_after(time="4:30", day="sunday") == ("04:30", "sunday", 7)
    assert (await page.preview("change-backup-job", name="a", keep="2"))["warnings"]
    assert await job_after(keep="2") == ("04:30", "sunday", 2)
    assert await job_after(day=["friday", "monday"]) == ("04:30", ("monday", "friday"), 2)
    (change,) = (await page.preview("change-backup-job", name="a", day=[]))["changes"]
    assert change["description"][1] == "The day will be changed from monday, friday to every day"
    assert await job_after(day="daily", keep="all") == ("04:30", None, None)
    for fields in ({"keep": 0}, {"on_problem": ["x"]}, {"destination": "/"}):
        request = {"action": "change-backup-job", "name": "a", **fields}
        assert (await page.ask(body=request))[0] == 422
    text = 'x"]\n[server]\non_problem = ["x"]\n#'
    await page.refused("change-backup-job", name="a", time=text)
    await page.refused("add-backup-job", name=text, folder=str(page.folder / "b"))
    await page.refused("cancel-backup-job", name="a")


async def test_events_have_the_end_of_each_backup(page):
    await back_up(page)
    error = "the drive is full"
    for origin in ("job", "cli"):  # a job logs its own result
        arguments = {"folder": str(page.folder), "error": error, "origin": origin}
        await asyncio.to_thread(ask, page.state_dir, "backup_ended", **arguments)
    _, log = await page.ask("/api/events")
    ended = [event for event in log["events"] if event["event"] == "backup_ended"]
    assert [event.get("reason") for event in ended] == [None, error]
    assert ended[0]["destination"] == str(page.folder)


async def test_deleting_the_only_copies_warns_once_of_all_disks(page):
    await apply(page, "create-disk", name="logs", size="8 MiB")
    preview = await page.preview("delete-backup", folder=str(await back_up(page)))
    (warning,) = preview["warnings"]
    assert 'no good copy of disks "data", "logs"' in warning
    assert str(page.folder) not in warning


async def test_new_name_for_an_original_that_still_exists_is_rejected_with_the_reason(page):
    await back_up(page)
    request = {"action": "restore-disk", "folder": str(page.folder), "disk": "data"}
    _, error = await page.ask(body={**request, "name": "data2"})
    (field,) = error["fields"]
    assert field["name"] == "name"
    assert field["message"].startswith("cannot be used, because the original disk still exists")


@pytest.mark.parametrize("name", ["2027", "2027-01-05", "_old"])
async def test_destination_needs_no_letter_at_the_start_of_its_name(page, name):
    assert (await page.preview("add-backup-job", name="a", folder=str(page.folder / name)))["id"]
