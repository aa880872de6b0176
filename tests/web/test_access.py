"""The manual's way from a network rule to named nodes with CHAP, in the web UI."""

import re

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session
from tests.support.frontends.browser import (
    accessibility_violations,
    complete,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.servers.server import TARGET, Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

NODE, HIDDEN, STRANGER = (f"iqn.2026-11.lab.example:node{number}" for number in (1, 2, 3))
NETWORK, SECRET = "127.0.0.0/8", "secret-of-node-1"


async def logs_in(server, name, credentials=None):
    initiator = Initiator(name, credentials=credentials)
    try:
        async with Session.connect(Portal(*server.address), TARGET, initiator):
            return True
    except LoginRefused:
        return False


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", [390, 1280])
async def test_network_is_replaced_by_a_node_with_a_secret(tmp_path, browser, width):
    disks = {"data": {"path": "data.img", "size": "8 MiB"}}
    target = {"initiators": [NETWORK, {"name": HIDDEN, "luns": {0: "data"}}]}
    with serving(Setup(disks, target=target, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url, viewport={"width": width, "height": 800}) as page:
            await go_to(page, "Targets", "disks")
            allowed = page.get_by_role("region", name="Allowed initiators")
            await expect(allowed).to_contain_text("has no effect")
            await press(allowed, "Add initiator")
            await complete(page, {"IQN": NODE})
            await press(allowed.get_by_role("row").filter(has_text=NODE), "Secret")
            await complete(page, {"New CHAP secret": SECRET})
            assert await accessibility_violations(page) == []
            assert not await logs_in(server, NODE)
            assert await logs_in(server, STRANGER)
            commands = page.get_by_role("region", name="Connect an initiator")
            order = r"only for node1.*ONEWAYCHAP.*for the other nodes.*Connect-IscsiTarget"
            await expect(commands).to_contain_text(re.compile(order, re.DOTALL))
            assert (await commands.inner_text()).count("ONEWAYCHAP") == 1
            await press(allowed.get_by_role("row").filter(has_text=NETWORK), "Remove")
            await complete(page)
            await expect(allowed).not_to_contain_text("has no effect")
            assert await logs_in(server, NODE, Credentials("initiator", SECRET.encode()))
            assert not await logs_in(server, STRANGER)
            await expect(page.get_by_role("region", name="Alerts")).to_contain_text(STRANGER)
            await press(allowed, "Add initiator")
            await press(page.get_by_role("dialog"), f"Add {STRANGER}")
            await expect(page.get_by_role("dialog").get_by_label("IQN")).to_have_value(STRANGER)
            assert await accessibility_violations(page) == []
            await press(page, "Cancel")
            await press(allowed.get_by_role("row").filter(has_text=NODE), "Clear secret")
            await complete(page)
            assert await logs_in(server, NODE)


@pytest.mark.exhaustive
async def test_node_with_its_own_secret_is_given_a_mutual_one(tmp_path, browser):
    target = {"initiators": [NODE]}
    for key in ("chap", "mutual_chap"):
        (tmp_path / key).write_text(key.ljust(12, "!"))
        target[key] = {"user": key, "secret_file": key}
    credentials = Credentials("initiator", SECRET.encode(), "mutual_chap", b"mutual_chap!")
    disks = {"data": {"path": "data.img", "size": "8 MiB"}}
    with serving(Setup(disks, target=target, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await go_to(page, "Targets", "disks")
            allowed = page.get_by_role("region", name="Allowed initiators")
            await press(allowed, "Secret")
            await complete(page, {"New CHAP secret": SECRET})
            assert not await logs_in(server, NODE, credentials)
            await press(allowed, "Mutual secret")
            await complete(page, {"Mutual CHAP secret": "mutual_chap!"})
            assert await logs_in(server, NODE, credentials)
            assert await accessibility_violations(page) == []
