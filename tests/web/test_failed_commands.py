"""An initiator's page lists its failed commands, and a disk's page shows its I/O route."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client.cdbs import inquiry, read_16
from pyiscsi_target.iscsi.pdu import SnackRequest
from tests.support.frontends.browser import expect, go_to, open_page
from tests.support.protocol.pdus import frame
from tests.support.protocol.peer import Peer
from tests.support.servers.server import Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

NODE_1, NODE_2 = "iqn.2026-11.lab.example:node1", "iqn.2026-11.lab.example:node2"


@pytest.mark.exhaustive
async def test_pages_show_failures_and_the_route(tmp_path, browser):
    disks = {"data": {"path": "data.img", "size": "8 MiB", "io_route": "threads"}}
    setup = Setup(disks, target={"initiators": [NODE_1, NODE_2]}, server={"web": "127.0.0.1:0"})
    with serving(setup, tmp_path) as server, await Peer.connect(server.address) as peer:
        await peer.log_in(initiator=NODE_1)
        await peer.ready()
        for _ in range(17):
            await peer.command(inquiry(64, 0xC0), read_bytes=64)
        await peer.command(read_16(0, 1), read_bytes=512, lun=7)
        await peer.send(frame(SnackRequest()))
        await peer.receive()

        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await go_to(page, "Initiators", "node1")
            failed = page.get_by_role("region", name="Failed commands")
            probe = failed.get_by_role("row").filter(has_text="INQUIRY")
            for text in ("12 01 c0 00 40 00", "data", "INVALID FIELD IN CDB", "17"):
                await expect(probe).to_contain_text(text)
            await expect(failed).to_contain_text("LUN 7")
            await expect(page.get_by_role("region", name="Rejected PDUs")).to_contain_text("SNACK")

            await go_to(page, "Initiators", "node2")
            await expect(failed).to_contain_text("No command has failed")
            await go_to(page, "Disks", "data")
            await expect(page.locator("dl.facts")).to_contain_text("Threads")
