"""The setup link, signing in and out, and changing the password, in Chromium."""

import pytest

from tests.support.frontends.browser import (
    accessibility_violations,
    confirm,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.frontends.commands import succeeds
from tests.support.frontends.https import PASSWORD, web_url
from tests.support.servers.server import Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

DISKS = {"data": {"path": "data.img", "size": "8 MiB"}}
NEW_PASSWORD = "another long password"
RECORD_HEALTH = """() => {
  const health = document.querySelector(".health");
  window.states = [];
  new MutationObserver(() => states.push(health.textContent))
    .observe(health, { subtree: true, childList: true, characterData: true });
}"""


async def fill(page, button, **fields):
    for label, text in fields.items():
        await page.get_by_label(label.replace("_", " ")).fill(text)
    await press(page, button)


@pytest.mark.exhaustive
async def test_a_remote_administrator_sets_uses_and_changes_the_password(tmp_path, browser):
    setup = Setup(DISKS, server={"web": "127.0.0.1:0", "web_https": True})
    with serving(setup, tmp_path) as server:
        # Chromium resolves this name to loopback, but the server does not consider it local.
        url = web_url(server).replace("127.0.0.1", "nas.localhost")
        link = (await succeeds("web", tmp_path / "config.toml", "--setup")).stdout.strip()
        async with (
            open_page(browser, url, ignore_https_errors=True) as page,
            open_page(browser, url, ignore_https_errors=True) as other,
        ):
            await expect(page.get_by_label("Setup link")).to_be_focused()
            await fill(page, "Continue", Setup_link=link)
            await fill(page, "Set password", New_password=PASSWORD, Confirm_password="mistyped")
            await expect(page.get_by_role("alert")).to_be_visible()
            assert not await accessibility_violations(page)
            await fill(page, "Set password", Confirm_password=PASSWORD)
            await expect(page.locator("h1")).to_have_text("Overview")
            tab = await page.context.new_page()
            await tab.goto(url)
            await expect(tab.locator("h1")).to_have_text("Overview")
            assert not await page.context.cookies()

            await other.goto(f"{url}#{link.partition('#')[2]}")
            await other.reload()
            await expect(other.locator("h1")).to_contain_text("no longer valid")
            await press(other, "Continue")
            await fill(other, "Sign in", Password="incorrect")
            await expect(other.get_by_role("alert")).to_be_visible()
            await fill(other, "Sign in", Password=PASSWORD)
            await expect(other.locator("h1")).to_have_text("Overview")

            await page.get_by_role("link", name="Account").click()
            for current, new, confirmation, wrong in (
                (PASSWORD, NEW_PASSWORD, "mistyped", "Confirm password"),
                (PASSWORD, "short", "short", "New password"),
                ("incorrect", NEW_PASSWORD, NEW_PASSWORD, "Current password"),
            ):
                await page.get_by_label("Current password").fill(current)
                await page.get_by_label("New password").fill(new)
                await expect(page.get_by_role("alert")).to_have_count(0)
                await fill(page, "Change password", Confirm_password=confirmation)
                await expect(page.get_by_role("alert")).to_be_visible()
                await expect(page.get_by_label(wrong)).to_be_focused()
            await go_to(page, "Disks")
            await page.get_by_role("link", name="Account").click()
            await expect(page.get_by_label("Current password")).to_be_visible()
            await expect(page.get_by_role("alert")).to_have_count(0)

            fields = dict.fromkeys(("New_password", "Confirm_password"), NEW_PASSWORD)
            for label, text in {"Current_password": PASSWORD, **fields}.items():
                await page.get_by_label(label.replace("_", " ")).fill(text)
            await other.evaluate(RECORD_HEALTH)
            methods = []
            page.on("request", lambda request: methods.append(request.method))
            button = page.get_by_role("button", name="Change password")
            await button.evaluate("button => { button.click(); button.click(); }")
            await expect(page.locator(".changed")).to_be_visible()
            assert methods.count("POST") == 1
            assert not await accessibility_violations(page)
            await expect(other.locator("h1")).to_have_text("Sign in")
            assert "Server not responding" not in await other.evaluate("states")
            await go_to(tab, "Disks")

            await press(page, "Sign out")
            for one in (page, tab):
                await expect(one.locator("h1")).to_have_text("Sign in")


@pytest.mark.exhaustive
async def test_a_local_reader_signs_in_to_finish_an_action(tmp_path, browser):
    with serving(Setup(DISKS, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        web_url(server)
        link = (await succeeds("web", tmp_path / "config.toml", "--setup")).stdout.strip()
        async with open_page(browser, link) as page:
            await fill(page, "Set password", New_password=PASSWORD, Confirm_password=PASSWORD)
            await page.get_by_role("link", name="Account").click()
            await press(page, "Sign out")
            await page.get_by_role("link", name="Sign in").click()
            await expect(page.get_by_label("Password")).to_be_focused()
            await go_to(page, "Disks", "data")
            await press(page, "Expand")
            dialog = page.get_by_role("dialog")
            await fill(dialog, "Continue", New_size="16 MiB")
            await expect(dialog.get_by_label("Password")).to_be_focused()
            await fill(dialog, "Sign in", Password=PASSWORD)
            await confirm(page)


@pytest.mark.exhaustive
async def test_credentials_of_another_server_are_forgotten_without_an_error(tmp_path, browser):
    with serving(Setup(DISKS, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        url = web_url(server)
        async with open_page(browser, url) as page:
            await page.goto(f"{url}#token=of-the-demo")
            await go_to(page, "Disks")
            await press(page, "Create disk")
            dialog = page.get_by_role("dialog")
            await expect(dialog.get_by_label("Token")).to_be_focused()
            await expect(dialog.locator(".complaint")).to_have_count(0)
            assert await page.evaluate("sessionStorage.length") == 0
            await fill(dialog, "Continue", Token="mistyped")
            await expect(dialog.locator(".complaint")).to_contain_text("invalid")
            read_token = (await succeeds("web", tmp_path / "config.toml")).stdout.strip()
            await fill(dialog, "Continue", Token=read_token)
            await expect(dialog.locator(".complaint")).to_contain_text("read-only")
            assert await page.evaluate("sessionStorage.length") == 1
