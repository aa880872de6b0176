"""`demo failover --web` in a browser, and its cleanup after Ctrl-C."""

import os
import re
import signal
import sys

import pytest

from pyiscsi_target.client import ConnectionLost, Portal, Session
from tests.support.frontends.browser import (
    accessibility_violations,
    expect,
    layout_problems,
    open_page,
)
from tests.support.system.process import child

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@pytest.mark.exhaustive
async def test_demo_plays_the_seed_in_the_url_and_cleans_up(tmp_path, browser):
    command = [sys.executable, "-m", "pyiscsi_target", "demo", "failover", "--web"]
    with child(command, env={"TMPDIR": str(tmp_path)}, merge=True) as process:
        address = process.wait_for_line("http://.*")[0]
        url = address.partition("?")[0]
        assert process.wait_for_line(r"ssh -L (\d+):(127.0.0.1:\1) ")[2] in url
        async with open_page(browser, url, viewport={"width": 1280, "height": 800}) as page:
            await page.goto(address)
            await expect(page.locator(".story")).to_contain_text("reserves the disk")
            assert await layout_problems(page) == []
            await page.get_by_role("button", name="Power off node A").click()
            await expect(page.locator(".told")).to_contain_text("loses power")
            await expect(page.locator(".player.off")).to_contain_text("Node A")
            await expect(page.locator(".arm.cut")).to_have_count(1)
            assert await accessibility_violations(page) == []
            for part in (".stage", ".timeline"):
                await expect(page.locator(part)).to_be_in_viewport(ratio=1)
            await page.goto(re.sub("seed=[0-9]+", "seed=7", address))
            await expect(page.get_by_text("Seed 7")).to_be_visible()
            await expect(page.locator(".told")).to_contain_text("reserves the disk")
        process.send_signal(signal.SIGINT)
        assert process.wait() == 0
    assert not os.listdir(tmp_path)
    host, _, port = url.removeprefix("http://").rstrip("/").partition(":")
    with pytest.raises(ConnectionLost, match="no connection"):
        await Session.connect(Portal(host, int(port)), "iqn.2026-11.lab.example:none")
