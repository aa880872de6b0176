"""Forms choose no target for the user, and pages show nothing stale, in Chromium."""

import contextlib

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import Initiator, LoginRefused, Portal, Session
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import complete, expect, go_to, open_page, press
from tests.support.frontends.commands import change, succeeds
from tests.support.frontends.first_run import set_password, submit
from tests.support.frontends.https import PASSWORD, web_url
from tests.support.servers.server import TARGET, Setup, serving

pytestmark = [pytest.mark.exhaustive, pytest.mark.asyncio(loop_scope="session")]

OTHER = "iqn.2026-11.lab.example:other"
NODES = [f"iqn.2026-11.lab.example:node{number}" for number in (1, 2)]
DISKS = {"data": {"path": "data.vhdx", "size": "8 MiB"}}
WEB = {"web": "127.0.0.1:0"}


@contextlib.asynccontextmanager
async def administering(browser, directory, disks):
    """Yield a new server, and a page that has its admin token."""
    with serving(Setup(disks, target={"initiators": NODES}, server=WEB), directory) as server:
        url = url_with_token(f"http://{server.web()}/", directory / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            yield server, page


async def setup_link(directory, option="--setup"):
    return (await succeeds("web", directory / "config.toml", option)).stdout.split()[-1]


async def expect_no_choice(scope, label="Target"):
    await expect(
        scope.get_by_label(label, exact=True).and_(scope.locator(":invalid"))
    ).to_be_visible()


async def test_only_the_former_target_is_preselected(tmp_path, browser):
    file = tmp_path / "config.toml"
    async with administering(browser, tmp_path, DISKS) as (_, page):
        await change(file, "target", "add", OTHER, "--allow", NODES[1])
        await change(file, "disk", "unmap", "data")
        await change(file, "disk", "map", "data", "--target", OTHER)
        dialog = page.get_by_role("dialog")
        await page.goto(f"{page.url.partition('#')[0]}#/targets/{OTHER}")
        await expect(page.get_by_role("link", name="data")).to_be_visible()
        for view, name, button, label in (
            ("Disks", None, "Attach image", "Target"),
            ("Disks", "data", "Map to target", "Target"),
            ("Targets", "disks", "Map disk", "Disk"),
            ("Initiators", None, "Add initiator", "Target"),
            ("Disks", None, "Create disk", "Target"),
        ):
            await go_to(page, view, name)
            await press(page, button)
            await expect_no_choice(dialog, label)
            await press(dialog, "Cancel")
        await press(page, "Create disk")
        await dialog.get_by_label("Target").select_option(label="None (map the disk later)")
        await complete(page, {"Name": "spare", "Size": "8 MiB"})
        await go_to(page, "Disks", "spare")
        await expect(page.locator(".owner")).to_have_text("Not reserved.")

        await succeeds("disk", "snapshot", "monday", "data", "--config", file)
        await change(file, "disk", "detach", "data")
        await go_to(page, "Disks")
        detached = page.get_by_role("region", name="Detached images")
        await expect(detached).to_contain_text("with 1 snapshot")
        await press(detached, "Attach")
        await expect(dialog.get_by_label("Target")).to_have_value(OTHER)
        await complete(page, {})
    targets = load_config(file).targets
    assert (targets[TARGET].luns, targets[OTHER].luns) == ({}, {0: "data"})


async def test_checklist_resets_the_unit_and_follows_the_newest_target(tmp_path, browser):
    file = tmp_path / "config.toml"
    async with administering(browser, tmp_path, {}) as (server, page):
        form = page.get_by_role("form", name="Create disk")
        await submit(page, "Create disk", {"Name": "quorum", "Size": "512 MiB"})
        await expect(form.get_by_label("Size")).to_be_empty()
        await expect(form.get_by_label("Unit")).to_have_value("GiB")

        await form.get_by_label("Name").fill("meant for the first target")
        await change(file, "target", "add", OTHER, "--allow", NODES[1])
        checklist = page.get_by_role("region", name="Set up shared storage")
        await expect(checklist).to_contain_text("apply to the newest target, other")
        await expect(form.get_by_label("Name")).to_be_empty()
        await expect(checklist.locator("li", has_text="Add disks")).to_have_class("next")
        await expect(checklist.get_by_role("link", name="quorum")).to_have_count(0)
        await submit(page, "Create disk", {"Name": "data", "Size": "100"})
        await expect(form.get_by_role("status")).to_contain_text('"data"')
        config = load_config(file)
        assert config.disks["data"].size_bytes == 100 << 30
        assert config.targets[OTHER].luns == {0: "data"}

        portal, step = Portal(*server.address), checklist.locator("li", has_text="Connect the")
        with pytest.raises(LoginRefused):
            await Session.connect(portal, OTHER, Initiator(NODES[0]))
        await expect(page.get_by_role("region", name="Alerts")).to_contain_text(f"target {OTHER}")
        async with Session.connect(portal, OTHER, Initiator(NODES[1])):
            await expect(step).to_have_class("done")  # although the first target lacks its nodes
            await press(checklist, f"Add {NODES[0]}")
            await expect(checklist.get_by_label("IQN")).to_have_value(NODES[0])
            await press(checklist, "Allow nodes")
            async with Session.connect(portal, TARGET, Initiator(NODES[0])):
                await expect(step).to_contain_text("Connected: node2. Waiting for: node1")


async def test_checklist_forgets_a_replaced_secret_and_a_removed_target(tmp_path, browser):
    file = tmp_path / "config.toml"
    async with administering(browser, tmp_path, {}) as (_, page):
        await press(page, "Enable CHAP")
        secret = await page.locator(".secret code").inner_text()
        await submit(page, "Create disk", {"Name": "data", "Size": "8 MiB"})
        result = page.get_by_role("form", name="Create disk").get_by_role("status")
        await expect(result).to_contain_text('"data"')
        await expect(page.locator(".connect")).to_contain_text(secret)

        await change(file, "target", "secret")
        await expect(page.locator(".connect")).to_contain_text("-ChapSecret SECRET")
        await expect(page.locator("main")).not_to_contain_text(secret)

        await change(file, "target", "add", OTHER, "--allow", NODES[1])
        await change(file, "target", "remove", TARGET)
        await expect(page.locator(".setup li").first).to_contain_text("other")
        await expect(result).to_have_count(0)


async def test_checklist_previews_a_lockout_and_a_node_gets_its_own_secret(tmp_path, browser):
    async with administering(browser, tmp_path, {}) as (server, page):
        async with Session.connect(Portal(*server.address), TARGET, Initiator(NODES[0])):
            await press(page, "Enable CHAP")
            await expect(page.get_by_role("dialog")).to_contain_text("node1")
            assert not load_config(tmp_path / "config.toml").targets[TARGET].chap
            await complete(page)

        await go_to(page, "Targets", "disks")
        rows = page.get_by_role("region", name="Allowed initiators").get_by_role("row")
        await press(rows.filter(has_text="node2"), "Secret")
        await complete(page, {"secret": "its-own-secret"})
        await expect(rows.filter(has_text="node1")).to_contain_text("The target's")
        await expect(rows.filter(has_text="node2")).to_contain_text("Its own")
        await expect(page.locator("main .connect")).to_contain_text(f"{NODES[1]}, use its own")


async def test_new_setup_link_works_in_the_tab_that_asks_for_the_password(tmp_path, browser):
    with serving(Setup(DISKS, server=WEB), tmp_path) as server:
        web_url(server)
        replaced, link = await setup_link(tmp_path), await setup_link(tmp_path)
        async with open_page(browser, replaced) as page:
            await expect(page.locator("main")).to_contain_text("has been replaced")
            await expect(page.get_by_label("New password")).to_have_count(0)
            await page.goto(link)
            await set_password(page)
            await page.get_by_role("link", name="Account").click()
            await press(page, "Sign out")
            await expect(page.get_by_role("link", name="Sign in")).to_be_visible()
            await page.goto(await setup_link(tmp_path, "--reset-password"))
            await expect(page.get_by_label("New password")).to_be_visible()
            await set_password(page)
            await expect(page.locator("h1")).to_have_text("Overview")


async def test_account_view_notices_an_ended_sign_in_and_checks_tokens(tmp_path, browser):
    with serving(Setup(DISKS, server=WEB), tmp_path) as server:
        url = web_url(server)
        link = await setup_link(tmp_path)
        async with open_page(browser, link) as page, open_page(browser, url) as other:
            await set_password(page)
            await page.get_by_role("link", name="Account").click()
            await expect(page.locator("main")).to_contain_text("You are signed in")
            await page.route("**/api/**", lambda route: route.abort())
            await press(page, "Sign out")
            await expect(page.get_by_role("alert")).to_contain_text("not responding")
            await page.unroute("**/api/**")
            await page.evaluate(
                "document.dispatchEvent(new Event('visibilitychange'))"
            )  # reconnects
            await expect(page.get_by_role("alert")).to_have_count(0)

            await other.locator("a.account").click()
            await other.get_by_label("Password").fill(PASSWORD)
            await press(other, "Sign in")
            await other.get_by_label("Also sign out all other browsers").check()
            await press(other, "Sign out")
            await expect(page.locator("main")).to_contain_text("has expired or was ended")

            await press(page, "Use a token")
            for token, verdict in (
                ("garbage", "invalid"),
                (url_with_token(url, tmp_path / "state"), "read-only"),
                (url_with_token(url, tmp_path / "state", ADMIN_TOKEN_FILE), "has the admin token"),
            ):
                await page.get_by_label("Token", exact=True).fill(token)
                await press(page, "Continue")
                await expect(page.locator("main :is(.complaint, [role=status])")).to_contain_text(
                    verdict
                )
