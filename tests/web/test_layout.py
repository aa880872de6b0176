"""Every view, with long names and lists, on a desktop, a projector and a phone."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from tests.support.frontends.browser import (
    accessibility_violations,
    expect,
    go_to,
    layout_problems,
    open_page,
    press,
)
from tests.support.frontends.commands import succeeds
from tests.support.servers.server import Setup, serving
from tests.web.test_page import LAPTOP, NODE, TYPE, Node

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

PROJECTOR = {"width": 853, "height": 480}  # 1280 x 720 at 150%
DISKS = ["quorum", "sqlserver_transaction_logs", "database", "tempdb", "x" * 60]
NODES = [f"sqlclusternode{number}" for number in range(1, 5)]
VIEWS = [
    ("Overview", None),
    ("Targets", None),
    ("Targets", "SQL Server cluster"),
    ("Disks", None),
    ("Disks", "quorum"),
    ("Initiators", None),
    ("Initiators", NODES[0]),
    ("Backups", None),
    ("Events", None),
    ("Settings", None),
]
BROKEN_WORDS = r"""() => {
  const broken = [];
  const texts = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const text = texts.currentNode;
    if (text.parentElement.closest(".unseen")) continue;
    for (const word of text.data.matchAll(/quorum|sql[a-z0-9]+|transaction|database|example/g)) {
      const range = new Range();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      if (new Set([...range.getClientRects()].map(({ top }) => top)).size > 1) broken.push(word[0]);
    }
  }
  return broken;
}"""


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
async def test_views_are_accessible_fit_the_screen_and_keep_words_whole(tmp_path, browser):
    disks = {name: {"path": f"{name}.vhdx", "size": "64 MiB"} for name in DISKS}
    target = {"initiators": [NODE.format(name) for name in NODES], "alias": "SQL Server cluster"}
    findings = []
    with serving(Setup(disks, target=target, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        nodes = [Node(server, name, key) for key, name in enumerate(NODES, 1)]
        for node in nodes:
            await node.join()
        await nodes[0].reservations.reserve(nodes[0].key, TYPE)
        await succeeds("disk", "snapshot", tmp_path / "config.toml", "monday", *DISKS)
        async with open_page(browser, f"http://{server.web()}/") as page:
            await expect(page.locator(".cluster")).to_be_visible()
            for view in VIEWS:
                await go_to(page, *view)
                for theme, width in (("dark", 1280), ("light", 390)):
                    await page.emulate_media(color_scheme=theme)
                    await page.set_viewport_size({"width": width, "height": 800})
                    found = await accessibility_violations(page) + await page.evaluate(BROKEN_WORDS)
                    if await page.evaluate("document.documentElement.scrollWidth") > width:
                        found.append("too wide")
                    findings += [f"{view} at {width} px: {finding}" for finding in found]
        for node in nodes:
            await node.session.close()
    assert not findings, "\n".join(findings)


@pytest.mark.exhaustive
async def test_five_disks_and_a_long_failover_fit_on_the_first_screen(tmp_path, browser):
    lines_of_long_time = """(element) => {
        element.firstChild.data = "+86400.00 s";
        const range = new Range();
        range.selectNodeContents(element);
        return range.getClientRects().length;
    }"""
    disks = {f"disk{lun}": {"path": "ram:", "size": "1 MiB"} for lun in range(5)}
    with serving(Setup(disks, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        first, second = Node(server, "node1", 1), Node(server, "node2", 2)
        await first.join()
        await second.join()
        await first.reservations.reserve(first.key, TYPE)
        await first.write()
        first.session.drop()
        await second.reservations.preempt(second.key, first.key, TYPE)
        await second.write()
        async with open_page(browser, f"http://{server.web()}/", viewport=LAPTOP) as page:
            for part in (".cluster", ".timeline"):
                await expect(page.locator(part)).to_be_in_viewport(ratio=1)
            assert await layout_problems(page) == []
            assert await page.locator(".steps .after").last.evaluate(lines_of_long_time) == 1
        await second.session.close()


@pytest.mark.exhaustive
async def test_failover_and_restore_fit_on_a_projector(tmp_path, browser):
    disks = {name: {"path": f"{name}.vhdx", "size": "8 MiB"} for name in ("quorum", "data")}
    with serving(Setup(disks, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        await succeeds("disk", "snapshot", tmp_path / "config.toml", "monday", *disks)
        first, second = Node(server, "node1", 1), Node(server, "node2", 2)
        await first.join()
        await second.join()
        await first.reservations.reserve(first.key, TYPE)
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url, viewport=PROJECTOR) as page:
            await expect(page.locator(".cluster")).to_be_in_viewport(ratio=1)
            header_at = await page.locator("header").bounding_box()
            await first.write()
            first.session.drop()
            await expect(page.locator(".health")).to_have_text("Failover in progress")
            assert await page.locator("header").bounding_box() == header_at
            await expect(page.locator(".cluster")).to_be_in_viewport(ratio=1)
            assert await layout_problems(page) == []

            await go_to(page, "Disks", "data")
            await press(page, "Restore 2 disks")
            reason = page.get_by_role("dialog").locator("h2 + * > .complaint")
            await expect(reason).to_be_in_viewport(ratio=1)
            await page.set_viewport_size({"width": 853, "height": 240})  # the preview must scroll
            await expect(page.get_by_label("Restore anyway")).to_be_in_viewport(ratio=1)
            for reasons in (0, 1):
                await page.get_by_label("Restore anyway").press("Space")
                await expect(reason).to_have_count(reasons)
                await expect(page.get_by_label("Restore anyway")).to_be_focused()
        await second.session.close()


async def test_layout_check_finds_each_kind_of_problem(browser):
    cases = {
        '<p style="height: 0; margin: 0">one</p><p style="margin: 0">two</p>': "overlaps",
        '<p style="width: 1em; overflow: hidden">clipped</p>': "is clipped",
        '<p style="width: 1em; background: gray">outside</p>': "leaves its box",
        '<p style="margin-left: 100vw">far</p>': "leaves the screen",
        '<p style="width: 1em">+106.96 s</p>': "wraps before a unit",
    }
    async with open_page(browser, "about:blank") as page:
        for html, expected in cases.items():
            await page.set_content(html)
            [problem] = await layout_problems(page)
            assert expected in problem


@pytest.mark.exhaustive
async def test_unmapped_disk_needs_no_more_lines_than_the_others(tmp_path, browser):
    disks = {f"disk{lun}": {"path": "ram:", "size": "1 MiB"} for lun in range(3)}
    with serving(Setup(disks, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        node = Node(server, "node1", 1)
        await node.join()
        config = tmp_path / "config.toml"
        await succeeds("disk", "add", config, "practice-restore", "150GiB", "--no-target")
        async with open_page(browser, f"http://{server.web()}/", viewport=LAPTOP) as page:
            rows = page.locator(".shelf .row")
            await expect(rows.filter(has_text="Not mapped")).to_be_visible()
            heights = await rows.evaluate_all("(rows) => rows.map((row) => row.offsetHeight)")
            assert max(heights) < 1.5 * min(heights)
        await node.session.close()
