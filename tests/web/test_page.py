"""The web UI in a browser, against a real server with real sessions."""

import asyncio
import contextlib
import re

import pytest

from pyiscsi_target.admin.hosting.web_process import url_with_token
from pyiscsi_target.client import (
    Initiator,
    LoginRefused,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from tests.support.frontends.browser import (
    accessibility_violations,
    expect,
    go_to,
    layout_problems,
    open_page,
)
from tests.support.servers.server import TARGET, Setup, serving

TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
NODE = "iqn.2026-11.lab.example:{}"
LAPTOP = {"width": 1280, "height": 800}


pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@contextlib.contextmanager
def served(directory, web="127.0.0.1:0", options=(), disk="data", target=None):
    """Yield a server, and the URL of its web UI."""
    disks = {disk: {"path": "ram:", "size": "64 MiB"}}
    setup = Setup(disks, server={"web": web}, target=target or {})
    with serving(setup, directory, options=options) as server:
        yield server, f"http://{server.web()}/"


@pytest.fixture(scope="module")
def idle_server(tmp_path_factory):
    """An idle server, the URL of its web UI, and its directory."""
    folder = tmp_path_factory.mktemp("calm")
    with served(folder, options=["--allow-faults"]) as (server, url):
        yield server, url, folder


class Node:
    """A cluster node that shares LUN 0."""

    def __init__(self, server, name, key):
        initiator = Initiator(NODE.format(name), isid=bytes([0x80, 0, 0, 0, 0, key]))
        self.session = Session(Portal(*server.address), TARGET, initiator)
        self.reservations = Reservations(self.session, 0)
        self.key = key

    async def join(self):
        await self.session.reconnect()
        await self.session.ready(0)
        await self.session.capacity(0)
        await self.reservations.register(self.key)

    async def write(self):
        await self.session.write(0, 0, bytes(512))


@contextlib.asynccontextmanager
async def failed_over(server):
    """Yield the second node, which has taken over the disk but has not written yet."""
    first, second = Node(server, "node1", 1), Node(server, "node2", 2)
    for node in (first, second):
        await node.join()
    await first.reservations.reserve(first.key, TYPE)
    for _ in range(35):  # until the disk counts as busy
        await asyncio.sleep(0.1)
        await first.write()
    first.session.drop()
    await asyncio.to_thread(server.process.wait_for_line, r"event=connection_lost\b.*node1")
    await second.reservations.preempt(second.key, first.key, TYPE)
    yield second
    await second.session.close()


@pytest.mark.exhaustive
async def test_failover_timeline_is_shown_and_can_be_saved(tmp_path, browser):
    with served(tmp_path) as (server, url):
        async with open_page(browser, url, viewport=LAPTOP) as page, failed_over(server) as second:
            await expect(page.locator(".shelf")).to_contain_text("Failed over, no writes yet")
            await second.write()
            await expect(page.locator(".steps")).to_contain_text("First write")
            await expect(page.locator(".state")).to_have_text("1 node disconnected")
            await expect(page.locator(".host.lost")).to_contain_text("node1")
            figure = await page.locator(".gap-text strong").inner_text()
            await expect(page.locator(".note")).to_have_text(f"Failed over in {figure}")
            await expect(page.locator(".shelf")).to_contain_text("Reserved by node2")
            for part in (".cluster", ".timeline"):
                await expect(page.locator(part)).to_be_in_viewport(ratio=1)
            assert await layout_problems(page) == []
            server_panel = page.get_by_role("region", name="Server")
            await expect(server_panel.locator("details")).to_contain_text("node2")
            timeline = await page.locator(".timeline").inner_text()
            assert re.search(r"^[\d.]+\ss\s+without writes$", timeline, re.MULTILINE)
            steps = page.locator(".steps li")
            assert [text.split("\n")[-1] for text in await steps.all_inner_texts()] == [
                "Last write by node1",
                "node1 disconnected",
                "node2 preempted node1",
                "First write by node2",
            ]
            async with page.expect_download() as saving:
                await page.get_by_role("button", name="Save as HTML").click()
            saved = tmp_path / "saved.html"
            await (await saving.value).save_as(saved)
    async with open_page(browser, saved.as_uri(), java_script_enabled=False) as page:
        assert await page.locator(".timeline").inner_text() == timeline
        gap = await page.locator(".gap").bounding_box()
        assert gap is not None
        assert min(gap["width"], gap["height"]) > 50


@pytest.mark.exhaustive
async def test_overview_is_accessible_and_fits_the_screen(tmp_path, browser):
    """This includes a phone screen and a screen reader."""
    with served(tmp_path) as (server, url):
        async with failed_over(server), open_page(browser, url) as page:
            await page.get_by_role("button", name="Full IQNs").click()
            for theme, width in (("light", 360), ("dark", 1280)):
                await page.emulate_media(color_scheme=theme)
                await page.set_viewport_size({"width": width, "height": 800})
                await expect(page.locator(".timeline")).to_contain_text(NODE.format("node1"))
                assert await accessibility_violations(page) == []
                assert await page.evaluate("document.documentElement.scrollWidth") == width


@pytest.mark.exhaustive
async def test_a_fault_needs_the_token(idle_server, browser):
    _, url, folder = idle_server
    async with open_page(browser, url) as page:
        await page.get_by_label("Fault type").select_option("busy")
        await page.get_by_role("button", name="Inject fault").click()
        for token in ("wrong", url_with_token(url, folder / "state")):
            await page.get_by_label("Token").fill(token)
            await page.get_by_role("button", name="Continue").click()
            await expect(page.get_by_text("The token is invalid")).to_be_visible(
                visible=token == "wrong"
            )
        await expect(page.locator(".faults")).to_contain_text("error busy, for 30s")
        await page.get_by_role("button", name="Clear").click()
        await expect(page.locator(".faults li")).to_have_count(0)
        await go_to(page, "Events")
        await expect(page.get_by_text("Fault 1 was injected: error busy, for 30s.")).to_be_visible()
        await go_to(page, "Overview")
        async with page.expect_response("**/api/sessions?") as dropping:
            await page.get_by_label("Fault type").select_option("drop")
            await page.get_by_role("button", name="Inject fault").click()
        assert await (await dropping.value).json() == {"dropped": 0}
        async with page.expect_response("**/api/corrupt?") as corrupting:
            await page.get_by_label("Fault type").select_option("corrupt")
            await page.get_by_role("button", name="Inject fault").click()
        assert await (await corrupting.value).json() == {"corrupted": 0}


@pytest.mark.exhaustive
async def test_alert_shows_its_remedy_until_it_is_resolved(tmp_path, browser):
    """Names stay text, even if they are HTML or JavaScript properties."""
    name = "<img/src=x/onerror=alert(1)>"
    with served(tmp_path, disk="constructor") as (server, url):
        async with open_page(browser, url) as page:
            state, alert = page.locator(".state"), page.locator(".problems b")
            node, again = Node(server, name, 1), Node(server, name, 2)
            await node.join()
            await node.reservations.reserve(node.key, TYPE)
            await go_to(page, "Disks", "constructor")
            await expect(page.locator(".owner b")).to_have_text(name)
            await expect(state).to_have_text("Healthy")
            other = Node(server, "other", 3)
            await other.session.reconnect()  # it has not registered, so it cannot write
            await node.session.close()
            await expect(state).to_have_text("1 critical alert")
            await expect(alert).to_contain_text(
                f'{name} holds the reservation on disk "constructor"'
            )
            await expect(page.locator(".problems button")).to_have_text("Remove registrations")
            await again.session.reconnect()
            await expect(alert).to_contain_text("ISID")
            await expect(page.locator("img")).to_have_count(0)
            await again.session.close()
            await node.session.reconnect()
            await expect(state).to_have_text("Healthy")
            await node.session.close()
            await other.session.close()


@pytest.mark.exhaustive
async def test_connection_commands_can_be_copied(idle_server, browser):
    options = {"permissions": ["clipboard-read"]}
    server, url, _ = idle_server
    async with open_page(browser, url, **options) as page:
        await page.get_by_role("button", name="Linux").click()  # no node is connected yet
        await go_to(page, "Targets", "disks")
        await page.get_by_role("button", name="Copy: iscsiadm").click()
        copied = await page.evaluate("navigator.clipboard.readText()")
        assert copied.endswith(f"iscsiadm -m node -T {TARGET} -p {server.portal} --login")


@pytest.mark.exhaustive
async def test_missing_chap_alert_shows_setup_steps_without_the_secret(tmp_path, browser):
    (tmp_path / "secret").write_text("never-shown-16-b")
    chap = {"user": "cluster", "secret_file": "secret"}
    with served(tmp_path, target={"chap": chap}) as (server, url):
        with pytest.raises(LoginRefused):
            await Node(server, "node1", 1).session.reconnect()
        async with open_page(browser, url) as page:
            problem = page.locator(".problems li")
            await expect(problem).to_contain_text("cluster")
            await problem.locator("summary").click()
            await problem.get_by_role("button", name="Linux").click()
            await expect(problem).to_contain_text("node.session.auth.username -v cluster")
            assert "never-shown" not in await page.content()


@pytest.mark.exhaustive
async def test_hidden_page_closes_its_stream(idle_server, browser):
    hide = """(hidden) => {
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    _, url, _ = idle_server
    async with open_page(browser, url) as page:
        await expect(page.locator(".state")).to_have_text("No node is connected")
        async with page.expect_event("requestfailed"):
            await page.evaluate(hide, True)
        async with page.expect_request("**/api/stream"):
            await page.evaluate(hide, False)


@pytest.mark.exhaustive
async def test_page_recovers_after_the_server_restarts(tmp_path, browser):
    with served(tmp_path) as (server, url):
        web = url.removeprefix("http://").rstrip("/")
        async with open_page(browser, url) as page:
            title = page.locator(".state")
            await expect(title).to_have_text("No node is connected")
            server.process.kill()
            await expect(title).to_have_text("Server not responding")
            await expect(page.get_by_role("region", name="Disks")).to_contain_text("data")
            with served(tmp_path, web):
                await expect(title).to_have_text("1 warning")  # about the crash


async def test_neither_a_script_error_nor_an_old_browser_passes_for_an_outage(tmp_path, browser):
    with served(tmp_path) as (_, url):
        async with open_page(browser, url) as page:
            await expect(page.locator(".state")).to_have_text("No node is connected")
            await expect(page.locator("#old-browser")).to_be_hidden()
            await page.evaluate("""() => {
                addEventListener("error", (event) => event.preventDefault());
                delete String.prototype.matchAll;  // which the stream's parser uses
            }""")
            await expect(page.locator("#messages")).to_contain_text("script error")
            await expect(page.locator(".state")).to_have_text("No node is connected")
            await page.add_init_script("delete Map.groupBy")
            await page.reload()
            await expect(page.locator("#old-browser")).to_be_visible()
