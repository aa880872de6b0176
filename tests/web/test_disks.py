"""Finding, sorting and opening disks in the web UI, on any screen size."""

import asyncio
import contextlib

import pytest

from pyiscsi_target.client import Initiator, LoginRefused, Portal, Session
from tests.support.frontends.browser import (
    accessibility_violations,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.servers.server import TARGET, Setup, serving

NODE = "iqn.2026-11.lab.example:node1"
DENIED = "iqn.2026-11.lab.example:stranger"

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@contextlib.contextmanager
def served(directory, count):
    """Yield a server with disks, and the URL of its web UI."""
    disks = {f"disk-{number}": {"path": "ram:", "size": "1 MiB"} for number in range(count)}
    setup = Setup(disks, server={"web": "127.0.0.1:0"}, target={"initiators": [NODE]})
    with serving(setup, directory) as server:
        yield server, f"http://{server.web()}/"


async def log_in(server, name=NODE):
    return await Session.connect(Portal(*server.address), TARGET, Initiator(name))


async def read_forever(session, lun):
    while True:
        await session.read(lun, 0, 1)


VIEWS = ("Overview", "Targets", "Disks", "Initiators", "Backups", "Events", "Settings")


@pytest.mark.exhaustive
@pytest.mark.parametrize("count", [0, 2, 500])
async def test_every_view_is_accessible_and_fits_the_screen(tmp_path, browser, count):
    """This covers a phone and a desktop. Even 500 disks must take only a few screens."""
    with served(tmp_path, count) as (server, url):
        session = await log_in(server)
        with pytest.raises(LoginRefused):
            await log_in(server, DENIED)
        details = [("Targets", "disks"), ("Initiators", "node1"), ("Disks", "disk-0")]
        theme, width = ("light", 390) if count else ("dark", 1280)
        options = {"color_scheme": theme, "viewport": {"width": width, "height": 900}}
        async with open_page(browser, url, **options) as page:
            await expect(page.locator(".problems")).to_contain_text(DENIED)
            for view in [*zip(VIEWS), *details[: 3 if count else 2]]:
                await go_to(page, *view)
                assert count == 500 or await accessibility_violations(page) == [], view
                root = "document.documentElement."
                assert await page.evaluate(f"{root}scrollWidth") == width, view
                assert await page.evaluate(f"{root}scrollHeight") <= 3000, view
        await session.close()


@pytest.mark.exhaustive
async def test_a_disk_is_found_with_the_keyboard(tmp_path, browser):
    """Its graphs can be read with the keyboard too."""
    with served(tmp_path, 30) as (server, url):
        session = await log_in(server)
        async with open_page(browser, f"{url}#/disks") as page:
            rows = page.get_by_role("table").first.locator("tbody th")
            await expect(rows).to_have_count(25)
            await page.get_by_role("button", name="Next").press("Enter")
            await expect(rows).to_have_count(5)
            await session.ready(7)
            load = asyncio.create_task(read_forever(session, 7))
            await page.get_by_role("button", name="IOPS").press("Enter")
            await expect(rows.first).to_have_text("disk-7")
            load.cancel()
            await asyncio.gather(load, return_exceptions=True)

            await page.get_by_role("searchbox").press_sequentially("DISK-3")
            await expect(rows).to_have_text(["disk-3"])
            while await page.evaluate("document.activeElement.textContent") != "disk-3":
                await page.keyboard.press("Tab")
            await page.keyboard.press("Enter")
            await expect(page.get_by_role("heading", name="disk-3")).to_be_focused()
            assert page.url == f"{url}#/disks/disk-3"
            await expect(page.locator(".owner")).to_contain_text("Not reserved")
            await page.get_by_role("slider").first.press("ArrowLeft")
            await expect(page.locator(".what").first).to_contain_text(" at ")
            await page.keyboard.press("Escape")
            await expect(page.locator(".what").first).to_have_text("IOPS")
            async with page.expect_response("**/api/history?*span=day") as asked:
                await page.get_by_role("button", name="1 day").press("Enter")
            assert (await (await asked.value).json())["step_s"] == 300
            await page.go_back()
            await expect(page.get_by_role("searchbox")).to_have_value("DISK-3")
        await session.close()


@pytest.mark.exhaustive
async def test_link_to_a_missing_object_shows_a_message(tmp_path, browser):
    with served(tmp_path, 1) as (_, url):
        async with open_page(browser, f"{url}#/disks/%3Cb%3Egone") as page:
            await expect(page.locator(".empty")).to_contain_text('no disk "<b>gone"')
            for fragment, title in (("targets/%", "%"), ("constructor", "Overview")):
                await page.goto(f"{url}#/{fragment}")
                await expect(page.locator("h1")).to_have_text(title)


@pytest.mark.exhaustive
async def test_events_can_be_filtered(tmp_path, browser):
    with served(tmp_path, 1) as (server, url):
        with pytest.raises(LoginRefused):
            await log_in(server, DENIED)
        async with open_page(browser, f"{url}#/events") as page:
            await expect(page.locator("table")).to_contain_text("The server started with 1 disk.")
            await press(page, "Warnings and errors")
            await expect(page.locator("table")).not_to_contain_text("The server started")
            await expect(page.locator("table")).to_contain_text("Login denied for stranger")


@pytest.mark.exhaustive
async def test_hovering_shows_the_values_in_all_graphs(tmp_path, browser):
    with served(tmp_path, 1) as (server, url):
        session = await log_in(server)
        await session.ready(0)
        await session.read(0, 0, 8)
        async with open_page(browser, url) as page:
            titles = page.locator(".graph .what")
            await page.get_by_role("slider").first.hover()
            await expect(titles.nth(1)).to_contain_text(" at ")  # in the adjacent graph too
            await page.mouse.move(0, 0)
            await expect(titles.nth(1)).to_have_text("Throughput")
        await session.close()
