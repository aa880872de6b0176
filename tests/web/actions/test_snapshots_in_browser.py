"""Snapshot descriptions and jobs in Chromium, on a real server."""

import asyncio
import re

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import Reservations, ReservationType
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.images.snapshot_metadata import label_file
from pyiscsi_target.storage.images.snapshots import list_snapshots
from tests.support.frontends.browser import (
    complete,
    confirm,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.frontends.commands import change, succeeds
from tests.support.protocol.peer import Peer
from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab, run
from tests.support.storage.images import MIB

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


def row_of(page, text):
    return page.get_by_role("row").filter(has_text=text)


async def act(page, label, fields=None):
    await press(page, label)
    await complete(page, fields)


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_snapshots_are_described_scheduled_and_deleted(tmp_path, browser):
    disks = {"data": {"path": "data.vhdx", "size": 8 * MIB}}
    lab = Lab(tmp_path, disks, server={"web": "127.0.0.1:0"})
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await go_to(page, "Disks")
            await press(page, "Snapshot all disks")
            name = page.get_by_role("dialog").get_by_label("Name")
            await expect(name).to_be_focused()
            await page.keyboard.type("before")
            assert await name.input_value() == "before"  # it has replaced the suggested name
            await complete(page, {"Description": "Before <b>the patch"})
            await expect(page.get_by_text("Before <b>the patch", exact=True)).to_be_visible()
            await act(page, "Edit", {"Description": "Patched"})
            await expect(row_of(page, "Patched")).to_be_visible()
            await act(page, "Schedule snapshots", {"Time": "22:30"})
            await press(row_of(page, "keeps 7"), "Edit")
            await complete(page, {"Snapshots to keep": "2"})
            job = load_config(lab.config).snapshot_jobs["snapshots"]
            assert (job.disks, job.time, job.every_hours, job.keep) == (("data",), "22:30", 24, 2)
            await press(row_of(page, "keeps 2"), "Edit")
            await page.get_by_label("Covers").select_option(TARGET)
            await expect(page.get_by_role("checkbox", name="data")).to_be_hidden()
            await complete(page, {})
            assert load_config(lab.config).snapshot_jobs["snapshots"].target == TARGET
            await act(page, "Delete")
            await expect(page.get_by_text("No snapshots.")).to_be_visible()


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_snapshots_that_were_taken_separately_have_separate_rows(tmp_path, browser):
    disks = {disk: {"path": f"{disk}.vhdx", "size": 8 * MIB} for disk in ("data", "logs", "old")}
    lab = Lab(tmp_path, disks, server={"web": "127.0.0.1:0"})
    with lab.serving() as server:
        for disk in disks:
            await succeeds("disk", "snapshot", "good", disk, "--config", lab.config)
        label_file(lab.directory / "old@good.vhdx").unlink()
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await go_to(page, "Disks")
            rows = row_of(page, "good")
            await expect(rows).to_have_count(2)
            for disk in ("data", "logs"):
                await expect(rows.filter(has_text=disk).filter(has_text="old")).to_have_count(1)
            await press(rows.filter(has_text="data"), "Restore 2 disks")
            await expect(page.get_by_text("were not created together")).to_be_visible()
            await expect(page.get_by_role("button", name="Restore alone")).to_be_visible()
            await expect(page.get_by_role("button", name="Try again")).to_have_count(0)


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_failed_job_shows_its_time_and_reason(tmp_path, browser):
    disks = {"data": {"path": "data.vhdx", "size": 8 * MIB}}
    lab = Lab(tmp_path, disks, server={"web": "127.0.0.1:0"})
    config = "--config", lab.config
    with lab.serving() as server:
        await succeeds("schedule", "add-snapshots", "auto", "data", *config)
        moved = (lab.directory / "data.vhdx").rename(tmp_path / "moved.vhdx")
        await asyncio.to_thread(run, "schedule", "run", "auto", *config, status=1)
        async with open_page(browser, f"http://{server.web()}/") as page:
            await go_to(page, "Disks")
            cell = row_of(page, "keeps 7").get_by_role("cell").filter(has_text="Failed")
            await expect(cell).to_contain_text(re.compile(r"\d\d:\d\d:\d\d UTC.*data"))
        moved.rename(lab.directory / "data.vhdx")


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_editing_a_snapshot_of_several_disks_changes_only_the_edited_field(tmp_path, browser):
    def labels():
        found = (list_snapshots(lab.directory / f"{disk}.vhdx")[0] for disk in "ab")
        return [(one.label.description, bool(one.label.exempt_from)) for one in found]

    disks = {disk: {"path": f"{disk}.vhdx", "size": 8 * MIB} for disk in "ab"}
    lab = Lab(tmp_path, disks, server={"web": "127.0.0.1:0"})
    config = "--config", lab.config
    with lab.serving() as server:
        await succeeds("schedule", "add-snapshots", "auto", "a", "b", *config)
        await succeeds("schedule", "run", "auto", *config)
        edit = "disk", "change-snapshot", list_snapshots(lab.directory / "a.vhdx")[0].name
        await succeeds(*edit, "a", "--description", "first", *config)
        await succeeds(*edit, "b", "--description", "second", *config)
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await go_to(page, "Disks")
            await press(row_of(page, "first"), "Edit")
            await page.get_by_label("Retention").select_option("keep")
            await complete(page, {})
            assert labels() == [("first", True), ("second", True)]

            await go_to(page, "Disks", "b")
            await expect(row_of(page, "second")).to_contain_text("Kept")  # the list is refreshed
            await press(row_of(page, "second"), "Edit")
            await page.get_by_label("Retention").select_option("expire")
            await press(page, "Continue")
            await press(page, "Back")
            await confirm(page, {})
            assert labels() == [("first", True), ("second", False)]

            await change(lab.config, "disk", "detach", "a")
            await press(row_of(page, "second"), "Delete")
            await expect(page.get_by_role("dialog")).to_contain_text('Disk "a" also has snapshot')


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_tree_shows_the_position_and_a_dialog_uses_its_time_zone(tmp_path, browser):
    disks = {"data": {"path": "data.vhdx", "size": 8 * MIB}}
    lab = Lab(tmp_path, disks, server={"web": "127.0.0.1:0"})
    with lab.serving() as server:
        for step in ("snapshot base", "snapshot patch", "restore base"):
            await succeeds("disk", *step.split(), "data", "--config", lab.config)
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url, timezone_id="America/St_Johns") as page:
            await go_to(page, "Disks", "data")
            nodes = ["base", "patch, based on base", "Now, based on base"]
            await expect(page.locator("tbody .tree")).to_have_text(nodes)
            created = await row_of(page, "patch").get_by_role("cell").first.inner_text()
            await press(row_of(page, "patch"), "Restore")
            dialog = page.get_by_role("dialog")
            await expect(dialog).to_contain_text(f"created {created}")
            await press(dialog, "Cancel")

            await press(page.get_by_role("row", name=re.compile("^base")), "Delete")
            await expect(dialog).to_contain_text("several branches")
            await expect(dialog.get_by_role("button", name="Try again")).to_have_count(0)
            await press(dialog, "Cancel")

            await press(row_of(page, "patch"), "Delete")
            await expect(dialog.locator(".changes")).to_be_visible()
            await succeeds("disk", "delete-snapshot", "patch", "data", "--config", lab.config)
            await dialog.locator("button.main").click()
            await expect(dialog).to_contain_text("no such snapshot")
            await expect(dialog.get_by_role("button", name="Try again")).to_have_count(0)


@pytest.mark.timeout(300)
async def test_reservations_are_restored_only_with_the_switch_for_checkpoints(tmp_path, browser):
    lab = Lab(tmp_path, server={"web": "127.0.0.1:0"})
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with lab.session() as session:
            await session.ready(0)
            reservations = Reservations(session, 0)
            await reservations.register_and_ignore(1)
            await reservations.reserve(1, ReservationType.WRITE_EXCLUSIVE)
            await succeeds("disk", "snapshot", "start", "a", "b", "--config", lab.config)
            await reservations.clear(1)
        async with open_page(browser, url) as page:
            dialog = page.get_by_role("dialog")
            switch = dialog.get_by_role("switch", name="resume from checkpoints")
            await go_to(page, "Disks")
            async with lab.session():
                await press(page, "Restore 2 disks")
                await expect(dialog).to_contain_text("although they differ")
                await expect(switch).not_to_be_checked()
                await switch.click()
                await expect(dialog).to_contain_text("Write access will be taken from every other")
                await press(dialog, "Cancel")

            await press(page, "Restore 2 disks")
            await expect(dialog).to_contain_text("although they differ")
            await expect(switch).not_to_be_checked()
            await switch.click()
            await expect(dialog).not_to_contain_text("although they differ")
            await complete(page)
            assert server.process.wait_for_line("event=reservation_changed disk=a action=restore")

            label_file(lab.directory / "b@start.img").unlink()
            await press(page, "Restore 2 disks")
            await expect(switch).not_to_be_checked()
            await switch.click()
            await expect(dialog).to_contain_text("has no readable record")
            await expect(dialog.get_by_role("button", name="Restore")).to_be_disabled()


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_restore_becomes_available_when_silent_sessions_close(tmp_path, browser):
    lab = Lab(tmp_path, server={"web": "127.0.0.1:0", "ping_interval_s": 3000})
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        await succeeds("disk", "snapshot", "start", "a", "b", "--config", lab.config)
        node = await (await Peer.connect(server.address)).log_in()  # it responds to no ping
        async with open_page(browser, url) as page:
            dialog = page.get_by_role("dialog")
            await go_to(page, "Disks")
            await press(page, "Restore 2 disks")
            await expect(dialog).to_contain_text("not responding")
            await expect(dialog.get_by_role("switch")).not_to_be_checked()
            await expect(dialog.get_by_role("button", name="Restore")).to_be_disabled()
            for text in ("will be lost", "must discard"):
                await expect(dialog.get_by_text(text)).to_have_count(1)
            node.close()
            await expect(dialog).not_to_contain_text("must discard")  # it may log in again
            await expect(dialog.get_by_role("button", name="Restore")).to_be_disabled()
            await expect(dialog.get_by_role("button", name="Restore")).to_be_enabled()
            await expect(dialog.get_by_role("switch")).not_to_be_checked()
            await expect(dialog).to_contain_text("will be stale")
            await complete(page)


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_on", [False, True])
async def test_switch_keeps_its_position_while_the_sessions_change(tmp_path, browser, is_on):
    lab = Lab(tmp_path, server={"web": "127.0.0.1:0", "ping_interval_s": 3000})
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        await succeeds("disk", "snapshot", "start", "a", "b", "--config", lab.config)
        async with lab.session() as node, open_page(browser, url) as page:
            dialog = page.get_by_role("dialog")
            switch, force = dialog.get_by_role("switch"), dialog.get_by_label("Restore anyway")
            await go_to(page, "Disks")
            await press(page, "Restore 2 disks")
            await expect(switch).not_to_be_checked()
            if is_on:
                await switch.click()
                await expect(force).to_be_enabled()
            node._connected._transport.pause_reading()  # it has lost power
            await expect(dialog).to_contain_text("not responding")
            await expect(switch).to_be_checked(checked=is_on)
            node._connected._transport.resume_reading()
            await expect(dialog).to_contain_text("in use by")
            await expect(switch).to_be_checked(checked=is_on)


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_confirmation_disappears_automatically(tmp_path, browser):
    lab = Lab(tmp_path, server={"web": "127.0.0.1:0"})
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await page.clock.install()
            await go_to(page, "Disks")
            await press(page, "Snapshot all disks")
            await confirm(page, {})
            confirmation = page.locator(".confirmation")
            await confirmation.hover()
            await page.clock.fast_forward(8000)
            await expect(confirmation).to_be_visible()
            await page.mouse.move(0, 0)
            await page.clock.fast_forward(8000)
            assert await confirmation.is_hidden()
