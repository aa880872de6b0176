"""The web UI names a stale host before a restore, and marks it before its first refusal."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import CommandFailed, Initiator, LoginRefused, Portal, Session
from tests.support.frontends.browser import (
    close_result,
    complete,
    confirm,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.frontends.commands import succeeds
from tests.support.scenarios.stale_hosts import NODE, WINDOWS
from tests.support.servers.server import TARGET, Setup, serving

pytestmark = [pytest.mark.exhaustive, pytest.mark.asyncio(loop_scope="session")]


async def test_saved_node_is_named_by_the_restore_and_then_marked(tmp_path, browser):
    disks = {"data": {"path": "data.vhdx", "size": "4 MiB"}}
    setup = Setup(disks, server={"web": "127.0.0.1:0"}, target={"initiators": [NODE]})
    with serving(setup, tmp_path) as server:
        await succeeds("disk", "snapshot", tmp_path / "config.toml", "monday", "data")
        node = await Session.connect(Portal(*server.address), TARGET, Initiator(NODE, WINDOWS))
        node.drop()
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            main, dialog = page.get_by_role("main"), page.get_by_role("dialog")
            await go_to(page, "Disks", "data")
            await press(page.get_by_role("row", name="monday"), "Restore")
            await expect(dialog).to_contain_text("node1 will be stale")
            await expect(dialog).not_to_contain_text("No sessions will be affected")
            await complete(page)
            await expect(main).to_contain_text("Stale hosts")

            await node.reconnect()
            for view in (["Targets", "disks"], ["Initiators"], ["Initiators", "node1"]):
                await go_to(page, *view)
                await expect(main.locator(".badge", has_text="Stale")).to_be_visible()
            await expect(main).to_contain_text("stop and start the virtual machine")
            await expect(main.locator(".banner")).to_contain_text('disk "data" was restored')

            await node.ready(0)
            await node.read(0, 0, 1)
            await expect(main.locator(".badge", has_text="Stale")).to_have_count(0)
        await node.close()


@pytest.mark.parametrize(("rule", "shown"), [(NODE, "node1"), ("*", NODE)], ids=["name", "pattern"])
async def test_host_without_sessions_is_retired_on_its_page(tmp_path, browser, rule, shown):
    disks = {"data": {"path": "data.vhdx", "size": "4 MiB"}}
    setup = Setup(disks, server={"web": "127.0.0.1:0"}, target={"initiators": [rule]})
    config = tmp_path / "config.toml"
    with serving(setup, tmp_path) as server:
        await succeeds("disk", "snapshot", config, "monday", "data")
        node = await Session.connect(Portal(*server.address), TARGET, Initiator(NODE, WINDOWS))
        node.drop()
        assert "stale" in (await succeeds("disk", "restore", config, "monday", "data")).output
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            main = page.get_by_role("main")
            await go_to(page, "Initiators", shown)
            await expect(main).to_contain_text("Stale on")
            await expect(main.locator(".banner")).to_contain_text('disk "data" was restored')
            await press(page, "Retire")
            await complete(page)
            await expect(main.locator(".badge", has_text="Retired")).to_be_visible()
            await expect(main).not_to_contain_text("Stale on")
            assert (
                "stale" not in (await succeeds("disk", "restore", config, "monday", "data")).output
            )

            await node.reconnect()  # it resumes from a saved state
            await expect(main.locator(".heading .badge")).to_have_text(["Connected", "Stale"])
        await node.close()


@pytest.mark.timeout(300)
async def test_stale_host_is_never_collapsed_and_its_alert_begins_with_the_restart(
    tmp_path, browser
):
    disks = {f"d{number}": {"path": f"{number}.vhdx", "size": "4 MiB"} for number in range(7)}
    names = [NODE.replace("node1", f"node{number}") for number in range(1, 8)]
    rules = [{"name": name, "luns": {0: disk}} for name, disk in zip(names, disks, strict=True)]
    settings = {"web": "127.0.0.1:0", "backup_folder": str(tmp_path / "backups")}
    with serving(Setup(disks, server=settings, target={"initiators": rules}), tmp_path) as server:
        await succeeds("backup", tmp_path / "config.toml", tmp_path / "backups")
        await succeeds("disk", "snapshot", tmp_path / "config.toml", "monday", *disks)
        for name in reversed(names):  # each is stale on another disk, and so has its own line
            node = await Session.connect(Portal(*server.address), TARGET, Initiator(name, WINDOWS))
            await node.ready(0)
            node.drop()
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            dialog = page.get_by_role("dialog")
            await go_to(page, "Disks")
            await press(page, "Restore 7 disks")
            await expect(dialog.get_by_text("node7 will be stale")).to_be_visible()
            switch = await dialog.locator(".switched").inner_text()
            await confirm(page)
            await expect(dialog.get_by_text("node7 is stale")).to_be_visible()
            await close_result(page)

            await go_to(page, "Backups")  # this preview has an entry for each disk
            await press(page.get_by_role("row").filter(has_text="Complete"), "Restore")
            for disk in disks:
                await dialog.get_by_role("checkbox", name=disk).check()
            await press(dialog, "Continue")
            await expect(dialog.get_by_text("node7 will be stale")).to_be_visible()
            await press(dialog, "Cancel")

            await node.reconnect()
            await node.ready(0)
            with pytest.raises(CommandFailed):
                await node.write(0, 0, bytes(512))
            await go_to(page, "Initiators", "node1")
            remedy = await page.get_by_role("region", name="Alerts").locator("p").last.inner_text()
            assert remedy.startswith("Restart the host")
            assert "`" not in remedy
            assert f'"{switch.partition(",")[0]}"' in remedy
        await node.close()


async def test_only_a_host_that_the_server_remembers_can_be_retired(tmp_path, browser):
    names = {name: NODE.replace("node1", name) for name in ("off", "left", "never", "stranger")}
    allowed = [names["off"], names["left"], names["never"]]
    disks = {"data": {"path": "data.vhdx", "size": "4 MiB"}}
    setup = Setup(disks, server={"web": "127.0.0.1:0"}, target={"initiators": allowed})
    with serving(setup, tmp_path) as server:

        def connect(name):
            return Session.connect(Portal(*server.address), TARGET, Initiator(names[name]))

        (await connect("off")).drop()
        await (await connect("left")).close()
        with pytest.raises(LoginRefused):
            await connect("stranger")
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            retire, dialog = page.get_by_role("button", name="Retire"), page.get_by_role("dialog")
            await go_to(page, "Initiators", "off")
            await expect(retire).to_be_visible()  # so the actions have been loaded
            for name in ("left", "never", "stranger"):
                await go_to(page, "Initiators", name)
                await expect(retire).to_have_count(0)

            await go_to(page, "Initiators", "off")
            await retire.click()
            await expect(dialog).to_contain_text("will be retired")
            await expect(dialog.locator("button.main")).to_have_text("Retire")
            await expect(dialog).not_to_contain_text("corrupt")
            await complete(page)
            await expect(page.locator(".heading .badge")).to_have_text(["Not connected", "Retired"])
            await expect(retire).to_have_count(0)
