"""The health indicator and its warnings, in a browser."""

import asyncio
import json
import sys

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from tests.support.frontends.browser import (
    accessibility_violations,
    complete,
    expect,
    open_page,
    press,
    show_details,
    success_of,
)
from tests.support.frontends.commands import succeeds
from tests.support.servers.recipients import receiving
from tests.support.servers.server import Setup, serving
from tests.web.test_page import TYPE, Node

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

SETUP = Setup({"data": {"path": "ram:", "size": "1 MiB"}}, server={"web": "127.0.0.1:0"})
AMBER = "rgb(251, 191, 36)"
WITHOUT_DELAYS = """
import sys
from pyiscsi_target.admin.monitoring import notifier
from pyiscsi_target.admin.monitoring.alerts import redundancy
from pyiscsi_target.cli import main
notifier.COLLECT_S = notifier.INTERVAL_S = redundancy.GRACE_S = 0
main(sys.argv[sys.argv.index("serve"):])
"""
CRASH_WITH_LEVEL = """
import sys
from dataclasses import replace
from pyiscsi_target.admin.monitoring.alerts.alert import KINDS
from pyiscsi_target.cli import main
KINDS["unclean_stop"] = replace(KINDS["unclean_stop"], level="{}")
main(sys.argv[sys.argv.index("serve"):])
"""


async def wait_for_messages(webhook, count):
    async with asyncio.timeout(100):
        while len(webhook.messages) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.exhaustive
async def test_cut_standby_turns_the_header_amber_and_notifies_once_each_way(tmp_path, browser):
    command = [sys.executable, "-c", WITHOUT_DELAYS]
    with receiving() as webhook, serving(SETUP, tmp_path, command=command) as server:
        url = f"http://127.0.0.1:{webhook.port}/"
        await succeeds(
            "notification", "add", tmp_path / "config.toml", "mock", "--stdin", stdin=url
        )
        owner, standby = Node(server, "node1", 1), Node(server, "node2", 2)
        await owner.join()
        await standby.join()
        await owner.reservations.reserve(owner.key, TYPE)
        async with open_page(browser, f"http://{server.web()}/") as page:
            health, picture = page.locator(".health"), page.locator(".cluster")
            forms_requests = asyncio.Queue()
            await page.route("**/api/forms", forms_requests.put)
            await page.reload()
            await expect(health).to_have_text("Healthy")
            position = await picture.bounding_box()

            await (await forms_requests.get()).continue_()
            await expect(page.get_by_role("button", name="Setup checklist")).to_be_visible()
            assert await picture.bounding_box() == position

            standby.session.drop()
            await expect(health).to_have_text("1 warning")
            await expect(health).to_have_css("background-color", AMBER)
            assert await picture.bounding_box() == position
            await page.get_by_title("Go to the alerts").click()
            await expect(page.locator(".alerts:focus")).to_contain_text("Warning node2")
            await wait_for_messages(webhook, 1)

            await standby.session.reconnect()
            await expect(health).to_have_text("Healthy")
            await wait_for_messages(webhook, 2)
        await standby.session.close()
        await owner.session.close()
    raised, resolved = map(json.loads, webhook.messages)
    assert (raised["type"], resolved["type"]) == ("warning", "success")
    assert raised["message"].startswith("Warning: node2")
    assert resolved["message"].startswith("Resolved: node2")


@pytest.mark.exhaustive
async def test_crash_stays_on_the_overview_until_it_is_dismissed(tmp_path, browser):
    with serving(SETUP, tmp_path) as server:
        server.process.kill()
    with serving(SETUP, tmp_path) as server:
        node = Node(server, "node1", 1)
        for _ in range(8):  # more events than the Overview shows
            await node.session.reconnect()
            await node.session.logout()
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await expect(page.locator(".alerts")).to_contain_text("stopped unexpectedly")
            assert await accessibility_violations(page) == []
            await page.get_by_role("button", name="Dismiss").dblclick()
            await expect(success_of(page)).to_contain_text("Dismissed")
            await expect(page.locator(".health")).to_have_text("No node is connected")
            await expect(page.get_by_role("dialog")).to_have_count(0)
            await expect(page.locator("h1")).to_be_focused()
            await show_details(page)
            await expect(page.get_by_role("dialog")).to_contain_text("--dismiss crash")
        await node.session.close()


@pytest.mark.exhaustive
@pytest.mark.parametrize("level", ["warning", "critical"])
async def test_only_a_critical_alert_is_confirmed_after_the_sign_in(tmp_path, browser, level):
    command = [sys.executable, "-c", CRASH_WITH_LEVEL.format(level)]
    with serving(SETUP, tmp_path) as server:
        server.process.kill()
    with serving(SETUP, tmp_path, command=command) as server:
        url = f"http://{server.web()}/"
        async with open_page(browser, url) as page:
            await press(page, "Dismiss")
            token = url_with_token(url, tmp_path / "state", ADMIN_TOKEN_FILE)
            await page.get_by_role("dialog").get_by_label("Token").fill(token)
            await press(page, "Continue")
            if level == "critical":
                await complete(page)
            await expect(page.locator(".health")).to_have_text("No node is connected")
