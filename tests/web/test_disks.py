"""One disk, or many of them, on the web page: found, sorted, opened, on any screen."""

import asyncio
import contextlib

import pytest
from playwright.async_api import expect

from pyiscsi_target.client import Initiator, LoginRefused, Portal, Session
from tests.support.frontends.browser import barriers, showing
from tests.support.servers.server import TARGET, Setup, serving

NODE = "iqn.2026-11.lab.example:node1"
STRANGER = "iqn.2026-11.lab.example:stranger"

pytestmark = pytest.mark.asyncio(loop_scope="session")


@contextlib.contextmanager
def served(directory, count):
    """A server with disks, and the address of its page."""
    disks = {f"disk-{number}": {"path": "ram:", "size": "1 MiB"} for number in range(count)}
    setup = Setup(disks, server={"web": "127.0.0.1:0"}, target={"initiators": [NODE]})
    with serving(setup, directory) as server:
        yield server, f"http://{server.web()}/"


async def log_in(server, name=NODE):
    return await Session.connect(Portal(*server.address), TARGET, Initiator(name))


async def read_for_ever(session, lun):
    while True:
        await session.read(lun, 0, 1)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("count", [20, 200])
async def test_everybody_can_read_it(tmp_path, browser, count):
    """On a phone and on a wide screen. 200 disks take a few screens, not forty."""
    with served(tmp_path, count) as (server, url):
        session = await log_in(server)
        with pytest.raises(LoginRefused):
            await log_in(server, STRANGER)
        for theme, width in (("light", 360), ("dark", 1920)):
            options = {"color_scheme": theme, "viewport": {"width": width, "height": 900}}
            async with showing(browser, url, **options) as page:
                await expect(page.get_by_role("button", name="disk-0", exact=True)).to_be_visible()
                await expect(page.locator(".problems")).to_contain_text(STRANGER)
                assert await barriers(page) == []
                root = "document.documentElement."
                assert await page.evaluate(f"{root}scrollWidth") == width
                assert await page.evaluate(f"{root}scrollHeight") <= 7000
        await session.close()


async def test_a_disk_is_found_with_the_keyboard(tmp_path, browser):
    """And its values at each moment."""
    with served(tmp_path, 12) as (server, url):
        session = await log_in(server)
        async with showing(browser, url) as page:
            rows = page.locator(".disks tbody th")
            await expect(rows).to_have_count(12)
            await session.ready(7)
            load = asyncio.create_task(read_for_ever(session, 7))
            await page.get_by_role("button", name="IOPS").press("Enter")
            await expect(rows.first).to_have_text("disk-7")
            load.cancel()
            await asyncio.gather(load, return_exceptions=True)

            await page.get_by_role("searchbox").press_sequentially("DISK-1")
            await expect(rows).to_have_text(["disk-1", "disk-10", "disk-11"], use_inner_text=True)
            while await page.evaluate("document.activeElement.textContent") != "disk-1":
                await page.keyboard.press("Tab")
            await page.keyboard.press("Enter")
            opened = page.locator(".disks .details")
            await expect(opened).to_contain_text("every admitted node may write")
            graph = opened.get_by_role("slider").first
            await graph.press("ArrowLeft")
            await expect(opened.locator(".what").first).to_contain_text(" at ")
            await page.keyboard.press("Escape")
            await expect(opened.locator(".what").first).to_have_text("IOPS")
            async with page.expect_response("**/api/history?*span=day") as asked:
                await opened.get_by_role("button", name="1 day").press("Enter")
            assert (await (await asked.value).json())["step_s"] == 300
            assert await barriers(page) == []
        await session.close()


@pytest.mark.slow
async def test_values_under_the_pointer(tmp_path, browser):
    with served(tmp_path, 1) as (server, url):
        session = await log_in(server)
        await session.ready(0)
        await session.read(0, 0, 8)
        async with showing(browser, url) as page:
            titles = page.locator(".graph .what")
            await page.get_by_role("slider").first.hover()
            await expect(titles.nth(1)).to_contain_text(" at ")  # also in the graph beside it
            await page.mouse.move(0, 0)
            await expect(titles.nth(1)).to_have_text("Throughput")
        await session.close()
