"""The setup checklist in Chromium: its previews, and the nodes that it finds waiting."""

import contextlib

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import Initiator, LoginRefused, Portal, Session
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import complete, expect, go_to, open_page, press
from tests.support.frontends.commands import succeeds
from tests.support.frontends.first_run import set_password, submit
from tests.support.frontends.https import PASSWORD
from tests.support.servers.server import TARGET, serving
from tests.support.storage.losses import EmptySetup

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

NODE = "iqn.2026-11.lab.example:node1"


@contextlib.asynccontextmanager
async def empty_server(directory, browser):
    with serving(EmptySetup({}, server={"web": "127.0.0.1:0"}), directory) as server:
        url = url_with_token(f"http://{server.web()}/", directory / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            yield Portal(*server.address), page


async def test_allowing_everyone_is_previewed_and_cancelling_keeps_the_entry(tmp_path, browser):
    async with empty_server(tmp_path, browser) as (_, page):
        await submit(page, "Create target", {"Name": TARGET})
        dialog = page.get_by_role("dialog")
        field = page.get_by_role("form", name="Allow nodes").get_by_label("IQN")
        for entry in ("0.0.0.0/0", "::/0", "*"):
            await submit(page, "Allow nodes", {"IQN": entry})
            await expect(dialog).to_contain_text("any host that can reach the server")
            await press(dialog, "Cancel")
            await expect(field).to_have_value(entry)
        assert not load_config(tmp_path / "config.toml").targets[TARGET].initiators
        await press(page, "Allow nodes")
        await complete(page)
        await expect(page.locator(".setup")).to_contain_text("Allowed: *")
        await expect(field).to_be_empty()


@pytest.mark.exhaustive
async def test_node_that_was_denied_before_its_target_existed_can_be_allowed(tmp_path, browser):
    async with empty_server(tmp_path, browser) as (portal, page):
        with pytest.raises(LoginRefused):
            await Session.connect(portal, TARGET, Initiator(NODE))
        alerts = page.get_by_role("region", name="Alerts")
        await expect(alerts).to_contain_text(NODE)
        await submit(page, "Create target", {"Name": TARGET})
        await press(alerts, "Allow")
        await complete(page)
        await expect(alerts).to_have_count(0)
        async with Session.connect(portal, TARGET, Initiator(NODE)):
            pass


@pytest.mark.exhaustive
async def test_existing_chap_secret_can_be_entered(tmp_path, browser):
    secret = "Xk3vQ9mTz7Lp2w"
    async with empty_server(tmp_path, browser) as (_, page):
        await submit(page, "Create target", {"Name": TARGET})
        await expect(page.get_by_label("Secret")).to_be_visible()
        await submit(page, "Enable CHAP", {"Secret": secret, "user name": "lab"})
        await expect(page.locator(".setup")).to_contain_text("Nodes must authenticate")
    (chap,) = load_config(tmp_path / "config.toml").targets[TARGET].chap
    assert (chap.user, chap.secret.reveal()) == ("lab", secret.encode())


@pytest.mark.exhaustive
async def test_node_that_has_not_connected_is_named(tmp_path, browser):
    first, second, third = (NODE.replace("node1", f"node{number}") for number in (1, 2, 3))
    async with empty_server(tmp_path, browser) as (portal, page):
        await submit(page, "Create target", {"Name": TARGET})
        await submit(page, "Allow nodes", {"IQN": f"{first}\n{second}\n{third}"})
        await expect(page.locator(".setup")).to_contain_text("Allowed: node1, node2 and node3")
        step = page.locator(".setup > li", has_text="Connect the nodes")
        async with (
            Session.connect(portal, TARGET, Initiator(first)),
            Session.connect(portal, TARGET, Initiator(second)),
        ):
            await expect(step).to_contain_text("Connected: node1, node2. Waiting for: node3")
            async with Session.connect(portal, TARGET, Initiator(third)):
                await expect(step).to_have_class("done")
                await expect(step).not_to_contain_text("Waiting")


@pytest.mark.exhaustive
async def test_secrets_of_all_nodes_complete_the_step_and_are_shown_by_name(tmp_path, browser):
    async with empty_server(tmp_path, browser) as (_, page):
        await page.goto((await succeeds("web", tmp_path / "config.toml", "--setup")).stdout.strip())
        await set_password(page)
        await submit(page, "Create target", {"Name": TARGET})
        await submit(page, "Allow nodes", {"IQN": f"{NODE}\n{NODE.replace('node1', 'node2')}"})
        await expect(page.locator(".setup")).to_contain_text("Allowed: node1 and node2")
        step = page.locator(".setup > li", has_text="Enable CHAP")
        for node in ("node1", "node2"):
            await expect(step).not_to_have_class("done")
            await go_to(page, "Targets", "disks")
            row = page.get_by_role("row").filter(has_text=node)
            await press(row, "Secret")
            await complete(page, {"secret": f"secret-of-{node}"})
            await expect(row).to_contain_text("Its own")
            await go_to(page, "Overview")
        await expect(step).to_have_class("done")
        # A change hides the secrets again, so wait until the page has seen the last one.
        await go_to(page, "Events")
        await expect(page.get_by_text("config_changed")).to_have_count(4)
        await go_to(page, "Overview")
        await press(page, "Show secret")
        await page.get_by_label("Administrator password").fill(PASSWORD)
        await press(page, "Show secret")
        commands = page.locator(".connect")
        for node in ("node1", "node2"):
            await expect(commands).to_contain_text(f'{node}, user "initiator"secret-of-{node}')
        await expect(commands).to_contain_text("-ChapSecret SECRET")


@pytest.mark.exhaustive
async def test_disabled_target_is_reported_and_can_be_enabled(tmp_path, browser):
    async with empty_server(tmp_path, browser) as (_, page):
        await submit(page, "Create target", {"Name": TARGET})
        step = page.locator(".setup > li").first
        await expect(step).to_have_class("done")
        await succeeds("target", "disable", TARGET, "--config", tmp_path / "config.toml")
        await expect(step).to_contain_text("is disabled")
        await expect(step).to_have_class("next")
        await press(step, "Enable")
        await complete(page)
        await expect(step).to_have_class("done")
