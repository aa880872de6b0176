"""The actions of the web page in a browser, on a real server."""

import contextlib
import shlex
import sys
from urllib.parse import urlsplit

import pytest
from playwright.async_api import expect

from pyiscsi_target.admin.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import (
    Initiator,
    LoginRefused,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import barriers, showing
from tests.support.servers.server import TARGET, Setup, events, serving
from tests.support.system.process import run_tool

pytestmark = pytest.mark.asyncio(loop_scope="session")

MIB = 1 << 20
FIRST, SECOND = "iqn.2026-11.lab.example:node1", "iqn.2026-11.lab.example:node2"


@contextlib.contextmanager
def served(directory, web="127.0.0.1:0", count=1, **target):
    """A server, and the address of its page with the token of the administrator."""
    names = ["data", "logs", "more"][:count]
    disks = {name: {"path": f"{name}.img", "size": 8 * MIB} for name in names}
    with serving(Setup(disks, target=target, server={"web": web}), directory) as server:
        url = f"http://{server.web()}/"
        yield server, url_with_token(url, directory / "state", ADMIN_TOKEN_FILE)


async def press(page, name):
    await page.get_by_role("button", name=name, exact=True).click()


async def test_first_shown_then_done(tmp_path, browser):
    """With the keyboard alone, and a page that had no token."""
    with served(tmp_path) as (server, url):
        async with showing(browser, url.partition("#")[0]) as page:
            await page.get_by_role("button", name="Grow").focus()
            await page.keyboard.press("Enter")
            dialog = page.get_by_role("dialog")
            await expect(dialog.get_by_label("New size, now 8 MiB")).to_be_focused()
            await page.keyboard.type("16 MiB\n")
            await expect(dialog.get_by_label("Token")).to_be_focused()
            _, *words = shlex.split(await dialog.locator("code").inner_text())
            said = run_tool([sys.executable, "-m", "pyiscsi_target", *words]).stdout
            assert said.strip() == url
            await page.keyboard.type(f"{url}\n")
            await expect(dialog.get_by_role("heading")).to_be_focused()
            await expect(dialog.locator(".changes")).to_contain_text(
                "size is 16 MiB, and was 8 MiB"
            )
            assert load_config(tmp_path / "config.toml").disks["data"].size_bytes == 8 * MIB
            await page.keyboard.press("Tab")
            await expect(dialog.get_by_role("button", name="Make it larger")).to_be_focused()
            await page.keyboard.press("Enter")
            await expect(dialog.get_by_role("heading")).to_have_text("Done")
            await expect(dialog.locator("code")).to_have_text(
                f"pyiscsi-target disk resize data '16 MiB' --config {tmp_path / 'config.toml'}"
            )
            await page.keyboard.press("Escape")
            await expect(page.get_by_role("button", name="Grow")).to_be_focused()
            token = url.partition("=")[2]
            assert not [line for line in server.process.lines if token in line]
            await expect(page.locator(".disk summary")).to_contain_text("16 MiB")
    assert load_config(tmp_path / "config.toml").disks["data"].size_bytes == 16 * MIB


async def test_everybody_can_read_it(tmp_path, browser):
    """Also on a phone."""
    with served(tmp_path) as (_, url):
        async with showing(browser, url) as page:

            async def check():
                for theme, width in (("light", 360), ("dark", 1280)):
                    await page.emulate_media(color_scheme=theme)
                    await page.set_viewport_size({"width": width, "height": 800})
                    assert await barriers(page) == []
                    box = await page.get_by_role("dialog").evaluate(
                        "it => [it.scrollWidth, it.clientWidth]"
                    )
                    assert box[0] == box[1]

            await press(page, "Attach a disk")
            await expect(page.get_by_label("Image, or the name of a new one")).to_be_focused()
            await check()
            await press(page, "Cancel")
            await press(page, "Set a new password")
            await expect(page.locator(".changes")).to_be_visible()
            await check()
            await press(page, "Set it")
            await expect(page.get_by_role("heading", name="Done")).to_be_visible()
            secret = (tmp_path / "config.chap-secret").read_text()
            await expect(page.get_by_role("dialog")).to_contain_text(secret)
            await check()


async def test_a_refused_node_and_a_dead_one(tmp_path, browser):
    """Their problems have the buttons that solve them."""
    with served(tmp_path, initiators=[FIRST]) as (server, url):
        async with showing(browser, url) as page:
            second = Session(Portal(*server.address), TARGET, Initiator(SECOND))
            with pytest.raises(LoginRefused):
                await second.reconnect()
            await press(page, "Admit")
            await expect(page.locator(".changes")).to_contain_text(f"It admits {SECOND}")
            await press(page, "Admit it")
            await press(page, "Close")
            await second.reconnect()
            await expect(page.locator("h1")).to_contain_text("All is well")
            await second.ready(0)
            reservations = Reservations(second, 0)
            await reservations.register(1)
            await reservations.reserve(1, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
            await second.close()
            problems = page.get_by_role("list", name="What needs somebody")
            await problems.get_by_role("button", name="Remove its registrations").click()
            await press(page, "Remove them")
            await press(page, "Close")
            await expect(page.locator("h1")).to_contain_text("All is well")


async def test_all_disks_at_one_instant(tmp_path, browser):
    """Several disks take a line each. Together they get a snapshot, and it can be found again."""
    with served(tmp_path, count=3) as (server, url):
        async with showing(browser, url) as page:
            lines = page.locator(".disk summary")
            await expect(lines).to_have_count(3)
            await expect(lines.first).to_contain_text("0 B of 8 MiB used")
            await expect(page.locator(".graph")).to_have_count(0)
            await press(page, "Take a snapshot of all")
            await page.get_by_label("Name of the snapshot").fill("monday")
            await press(page, "Continue")
            await expect(page.locator(".changes li")).to_have_count(3)
            await press(page, "Take it")
            await expect(page.get_by_role("heading", name="Done")).to_be_visible()
            assert events(server.process, "snapshot_taken")[0]["disks"] == "data, logs, more"


@pytest.mark.slow
async def test_a_double_click_only_looks(tmp_path, browser):
    """Its second click meets the button that does it."""
    with served(tmp_path) as (_, url):
        async with showing(browser, url) as page:
            await press(page, "Detach")
            button = page.get_by_role("button", name="Remove it")
            await button.dispatch_event("click", {"detail": 2})
            assert load_config(tmp_path / "config.toml").disks
            await button.click()
            await expect(page.get_by_role("heading", name="Done")).to_be_visible()


@pytest.mark.slow
async def test_a_server_that_restarts_between_the_clicks(tmp_path, browser):
    """The page says that nothing was done, shows the new state, and asks again."""
    with served(tmp_path) as (server, url):
        web = urlsplit(url).netloc
        async with showing(browser, url) as page:
            await press(page, "Detach")
            await expect(page.locator(".changes")).to_be_visible()
            server.process.kill()
            await press(page, "Remove it")
            dialog = page.get_by_role("dialog")
            await expect(dialog).to_contain_text("The server does not answer")
            with served(tmp_path, web):
                await press(page, "Try again")
                await expect(dialog).to_contain_text("the server was restarted since you looked")
                assert load_config(tmp_path / "config.toml").disks
                await press(page, "Remove it")
                await expect(dialog.get_by_role("heading")).to_have_text("Done")
                assert not load_config(tmp_path / "config.toml").disks


async def test_names_stay_text(tmp_path, browser):
    name = "<img src=x onerror=alert(1)>$(id)'.img"
    (tmp_path / name).write_bytes(bytes(MIB))
    with served(tmp_path) as (_, url):
        async with showing(browser, url) as page:
            await press(page, "Attach a disk")
            await page.get_by_label("Image, or the name of a new one").fill("data")
            await page.get_by_label("Size, for a new image").fill("1 GiB")
            await press(page, "Continue")
            await expect(page.get_by_role("alert")).to_contain_text("; name, size and format are")
            await page.get_by_label("Size, for a new image").fill("")
            await page.get_by_label("Image, or the name of a new one").fill(name)
            await press(page, "Continue")
            await expect(page.locator(".changes")).to_contain_text(name)
            await press(page, "Attach it")
            command = await page.get_by_role("dialog").locator("code").inner_text()
            assert str(tmp_path / name) in shlex.split(command)
            await expect(page.locator("img")).to_have_count(0)
