"""The web UI's actions in a browser, against a real server."""

import contextlib
import shlex
import sys
from urllib.parse import urlsplit

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import (
    Initiator,
    LoginRefused,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import (
    accessibility_violations,
    close_result,
    complete,
    confirm,
    expect,
    go_to,
    open_page,
    press,
    show_details,
    success_of,
)
from tests.support.servers.server import TARGET, Setup, events, serving
from tests.support.system.process import run_tool

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

MIB = 1 << 20
FIRST, SECOND = "iqn.2026-11.lab.example:node1", "iqn.2026-11.lab.example:node2"


@contextlib.contextmanager
def served(directory, web="127.0.0.1:0", count=1, **target):
    """Yield a server, and the URL of its web UI with the admin token."""
    names = ["data", "logs", "more"][:count]
    disks = {name: {"path": f"{name}.img", "size": 8 * MIB} for name in names}
    settings = {"web": web, "backup_folder": "backups"}
    with serving(Setup(disks, target=target, server=settings), directory) as server:
        url = f"http://{server.web()}/"
        yield server, url_with_token(url, directory / "state", ADMIN_TOKEN_FILE)


@pytest.mark.slow
async def test_action_is_previewed_and_then_applied(tmp_path, browser):
    """Only the keyboard is used, and the page starts without a token."""
    with served(tmp_path) as (server, url):
        async with open_page(browser, url.partition("#")[0] + "#/disks/data") as page:
            await page.get_by_role("button", name="Expand").focus()
            await page.keyboard.press("Enter")
            dialog = page.get_by_role("dialog")
            await expect(dialog.get_by_label("New size (currently 8 MiB)")).to_be_focused()
            await page.keyboard.type("16 MiB\n")
            await expect(dialog.get_by_label("Token")).to_be_focused()
            words = shlex.split(await dialog.locator("code").inner_text())
            del words[: words.index("pyiscsi-target") + 1]  # and `docker exec`, in a container
            said = run_tool([sys.executable, "-m", "pyiscsi_target", *words]).stdout
            assert said.strip() == url
            await page.keyboard.type(f"{url}\n")
            await expect(dialog.get_by_role("heading", level=2)).to_be_focused()
            await expect(dialog.locator(".changes")).to_contain_text(
                "size will be changed from 8 MiB to 16 MiB"
            )
            assert load_config(tmp_path / "config.toml").disks["data"].size_bytes == 8 * MIB
            await page.keyboard.press("Tab")
            await expect(dialog.get_by_role("button", name="Expand")).to_be_focused()
            await page.keyboard.press("Enter")
            await expect(success_of(page)).to_contain_text('Resized disk "data" to 16 MiB')
            await expect(dialog).to_be_hidden()
            await expect(page.get_by_role("button", name="Expand")).to_be_focused()
            await show_details(page)
            await expect(dialog.locator("code")).to_contain_text(
                f"pyiscsi-target disk resize data '16 MiB' --config {tmp_path / 'config.toml'}"
            )
            await page.keyboard.press("Escape")
            await expect(page.get_by_role("button", name="Expand")).to_be_focused()
            token = url.partition("=")[2]
            assert not [line for line in server.process.lines if token in line]
            await expect(page.locator(".capacity")).to_contain_text("of 16 MiB")
    assert load_config(tmp_path / "config.toml").disks["data"].size_bytes == 16 * MIB


@pytest.mark.exhaustive
async def test_dialogs_are_accessible_and_fit_the_screen(tmp_path, browser):
    """This includes a phone screen."""
    with served(tmp_path) as (_, url):
        async with open_page(browser, url) as page:

            async def check():
                for theme, width in (("light", 360), ("dark", 1280)):
                    await page.emulate_media(color_scheme=theme)
                    await page.set_viewport_size({"width": width, "height": 800})
                    assert await accessibility_violations(page) == []
                    box = await page.get_by_role("dialog").evaluate(
                        "it => [it.scrollWidth, it.clientWidth]"
                    )
                    assert box[0] == box[1]

            await go_to(page, "Targets", "disks")
            await press(page, "Attach image")
            await expect(page.get_by_label("Image file")).to_be_focused()
            await check()
            await press(page, "Cancel")
            await press(page, "CHAP secret")
            await press(page, "Continue")
            await expect(page.locator(".changes")).to_be_visible()
            await check()
            await press(page, "Apply")
            await expect(page.get_by_role("heading", name="Done")).to_be_visible()
            secret = (tmp_path / "config.chap-secret").read_text()
            await expect(page.get_by_role("dialog")).to_contain_text(secret)
            await check()


@pytest.mark.exhaustive
async def test_alerts_have_buttons_that_resolve_them(tmp_path, browser):
    with served(tmp_path, initiators=[FIRST]) as (server, url):
        async with open_page(browser, url) as page:
            second = Session(Portal(*server.address), TARGET, Initiator(SECOND))
            with pytest.raises(LoginRefused):
                await second.reconnect()
            with pytest.raises(LoginRefused):
                await Session.connect(Portal(*server.address), TARGET, Initiator(f"{FIRST}0"))
            await press(page.locator(".problems li", has_text=f"{FIRST}0").first, "Dismiss")
            await close_result(page)  # a warning needs no confirmation
            await expect(page.locator(".problems li")).to_have_count(1)
            await press(page, "Allow")
            await expect(page.locator(".changes")).to_contain_text(f"{SECOND} will be allowed")
            await complete(page)
            await second.reconnect()
            await expect(page.locator(".state")).to_contain_text("Healthy")
            await second.ready(0)
            reservations = Reservations(second, 0)
            await reservations.register(1)
            await reservations.reserve(1, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
            first = await Session.connect(Portal(*server.address), TARGET, Initiator(FIRST))
            await second.close()
            await press(page.get_by_role("region", name="Alerts"), "Remove registrations")
            await complete(page)
            await expect(page.locator(".state")).to_contain_text("Healthy")
            await first.close()


@pytest.mark.exhaustive
async def test_snapshots_of_all_disks_are_created_and_restored_together(tmp_path, browser):
    """They are cloned and deleted individually."""
    with served(tmp_path, count=3) as (server, url):
        async with open_page(browser, url) as page:
            await go_to(page, "Disks")
            await press(page, "Snapshot all disks")
            await confirm(page, {"Snapshot name": "monday"})
            assert events(server.process, "snapshot_taken")[0]["disks"] == "data, logs, more"
            await close_result(page)
            await go_to(page, "Disks", "logs")
            snapshots = page.get_by_role("region", name="Snapshots")
            for button, fields in (
                ("Restore 3 disks", None),
                ("Restore", None),
                ("Clone", {"Name": "copy"}),
                ("Delete", None),
            ):
                await press(snapshots, button)
                if button == "Restore":
                    await press(page.get_by_role("dialog"), "Restore alone")
                    title = page.get_by_role("dialog").get_by_role("heading")
                    await expect(title).to_contain_text('Restore disk "logs" from snapshot')
                await complete(page, fields)
            await expect(snapshots).to_contain_text("This disk has no snapshots.")
            restored = [one["disks"] for one in events(server.process, "snapshot_restored")]
            assert restored == ["data, logs, more", "logs"]
            await go_to(page, "Disks", "copy")
            await press(page, "Clone")
            await page.get_by_role("dialog").get_by_label("Target").select_option("")
            await confirm(page, {"Name": "unmapped"})
            await expect(success_of(page)).to_contain_text("without a target")


@pytest.mark.exhaustive
async def test_a_target_is_disabled_edited_and_removed(tmp_path, browser):
    with served(tmp_path, initiators=[FIRST, "192.0.2.0/24"]) as (server, url):
        async with open_page(browser, url) as page:
            await go_to(page, "Targets", "disks")
            for button, state in (("Disable", "Disabled"), ("Enable", "Enabled")):
                await press(page, button)
                await expect(page.locator(".changes")).to_contain_text(f"will be {state.lower()}")
                await complete(page)
                await expect(page.locator(".heading .badge")).to_have_text(state)
            await press(page.get_by_role("row", name="192.0.2.0/24"), "Remove")
            await complete(page)
            (rule,) = load_config(tmp_path / "config.toml").targets[TARGET].initiators
            assert rule.name == FIRST
            async with Session.connect(Portal(*server.address), TARGET, Initiator(FIRST)):
                await press(page.locator(".title"), "Remove")
                await expect(page.locator("dialog button.main")).to_be_disabled()
                await page.get_by_label("Continue anyway").check()
                await complete(page)
            await expect(page.locator(".empty")).to_contain_text("No targets")


@pytest.mark.exhaustive
async def test_double_click_does_not_apply_the_preview(tmp_path, browser):
    """The second click lands on the button that applies it."""
    with served(tmp_path) as (_, url):
        async with open_page(browser, url) as page:
            await go_to(page, "Disks", "data")
            await press(page, "Detach")
            button = page.get_by_role("dialog").get_by_role("button", name="Detach")
            await button.dispatch_event("click", {"detail": 2})
            assert load_config(tmp_path / "config.toml").disks
            await button.click()
            await expect(success_of(page)).to_contain_text("Detached")


@pytest.mark.exhaustive
async def test_restart_after_a_preview_requires_a_new_confirmation(tmp_path, browser):
    """The dialog reports that nothing was done, and shows a new preview."""
    with served(tmp_path) as (server, url):
        web = urlsplit(url).netloc
        async with open_page(browser, url) as page:
            await go_to(page, "Disks", "data")
            await press(page, "Detach")
            await expect(page.locator(".changes")).to_be_visible()
            server.process.kill()
            dialog = page.get_by_role("dialog")
            await press(dialog, "Detach")
            await expect(dialog).to_contain_text("The server is not responding")
            with served(tmp_path, web):
                await press(page, "Try again")
                await expect(dialog).to_contain_text("the server was restarted")
                assert load_config(tmp_path / "config.toml").disks
                await press(dialog, "Detach")
                await expect(success_of(page)).to_contain_text("Detached")
                assert not load_config(tmp_path / "config.toml").disks


async def test_names_stay_text(tmp_path, browser):
    name = "<img src=x onerror=alert(1)>$(id)'.img"
    (tmp_path / name).write_bytes(bytes(MIB))
    with served(tmp_path) as (_, url):
        async with open_page(browser, url) as page:
            await go_to(page, "Disks")
            await press(page, "Attach image")
            await page.get_by_label("Image file").fill("data")
            await page.get_by_label("Size (only").fill("1 GiB")
            await press(page, "Continue")
            await expect(page.get_by_role("alert")).to_contain_text("name, size or format")
            await page.get_by_label("Size (only").fill("")
            await page.get_by_label("Image file").fill(name)
            await press(page, "Continue")
            await expect(page.locator(".changes")).to_contain_text(name)
            await press(page, "Attach")
            await show_details(page)
            command = await page.get_by_role("dialog").locator("code").inner_text()
            assert str(tmp_path / name) in shlex.split(command)
            await expect(page.locator("img")).to_have_count(0)


@pytest.mark.exhaustive
async def test_new_iqn_is_previewed_as_one_change_and_the_view_follows_it(tmp_path, browser):
    iqn = "iqn.2027-01.lab.example:renamed"
    with served(tmp_path) as (_, url):
        async with open_page(browser, url) as page:
            await page.goto(f"{url.partition('#')[0]}#/targets/{TARGET}")
            await page.get_by_role("button", name="Edit", exact=True).first.click()
            dialog = page.get_by_role("dialog")
            await dialog.get_by_label("IQN", exact=True).fill(iqn)
            await press(dialog, "Continue")
            await expect(dialog.locator(".changes li")).to_contain_text([f"{TARGET} to {iqn}"])
            await expect(dialog).not_to_contain_text("removed")
            await complete(page)
            await expect(page.locator(".facts").first).to_contain_text(iqn)
