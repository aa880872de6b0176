"""The totals on the Overview page of the web UI."""

import pytest
from playwright.async_api import expect

from pyiscsi_target.config.iscsi_names import PLACEHOLDERS
from tests.support.frontends.browser import open_page
from tests.web.test_page import NODE, Node, served

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.slow
async def test_unused_placeholder_nodes_are_not_counted(tmp_path, browser):
    target = {"initiators": [*sorted(PLACEHOLDERS), NODE.format("node1"), NODE.format("node2")]}
    with served(tmp_path, target=target) as (server, url):
        node = Node(server, "node1", 1)
        await node.join()
        async with open_page(browser, url) as page:
            # The placeholders come from the inventory, so wait until it has been loaded.
            await expect(page.get_by_role("region", name="Initiators")).to_contain_text("node1.lab")
            await expect(page.get_by_role("link", name="Initiators connected")).to_contain_text(
                "1 of 2"
            )
        await node.session.close()
