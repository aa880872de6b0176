"""If anything changes between a preview and its confirmation, nothing is lost."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.images.merge import Merge
from pyiscsi_target.web.actions import previews as previews_module
from tests.support.frontends.web_api import ADMIN, PATH, TOKEN, serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB
from tests.support.servers.server import TARGET

DISKS = {"data": {"path": "data.vhdx", "size": 8 * MIB}}
NODE = "iqn.2026-11.example.test:node{}"


def allowed(page):
    return [str(rule) for rule in load_config(page.config).targets[TARGET].initiators]


@pytest.mark.slow
async def test_repeated_confirmation_runs_the_action_once(tmp_path):
    """It gets the result of the first one, even if that is still running."""
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        preview = await page.preview("snapshot", disk="data", snapshot="a")
        first, second = await asyncio.gather(page.do(preview), page.do(preview))
        assert first == second == await page.do(preview)
        assert not [one for one in page.live.events("image_created") if ".tmp" in str(one)]
        assert len(page.live.events("snapshot_taken")) == 1


@pytest.mark.slow
async def test_action_completes_after_the_client_disconnects(tmp_path):
    """The client can fetch the result later."""
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        preview = await page.preview("grow", disk="data", size="16 MiB")
        asking = asyncio.create_task(page.do(preview))
        await page.live.until(lambda: page.live.app._units["data"].store.size_bytes != 8 * MIB)
        asking.cancel()
        assert (await page.do(preview))["text"] == 'Resized disk "data" to 16 MiB.'


async def outdated(page, preview):
    """Check that the preview is rejected as outdated, and return the reason."""
    before = page.config.read_text()
    status, answer = await page.ask(f"{PATH}/{preview['id']}", {})
    assert status == 409, answer
    assert page.config.read_text() == before
    return str(answer["detail"])


@pytest.mark.slow
async def test_preview_is_outdated_after_another_action(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        first = await page.preview("grow", disk="data", size="16 MiB")
        second = await page.preview("grow", disk="data", size="32 MiB")
        await page.do(first)
        assert "out of date" in await outdated(page, second)
        await page.do(await page.preview("grow", disk="data", size="32 MiB"))


@pytest.mark.slow
async def test_second_secret_replacement_is_outdated(tmp_path):
    """The first administrator may already have given the new secret to a host."""
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await page.do(await page.preview("password"))
        first, second = [await page.preview("password") for _ in range(2)]
        await page.do(first)
        assert "out of date" in await outdated(page, second)


@pytest.mark.slow
async def test_restore_is_outdated_if_its_snapshot_was_recreated(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        about = {"disk": "data", "snapshot": "a"}
        await page.do(await page.preview("snapshot", **about))
        restore = await page.preview("restore", **about)
        await page.do(await page.preview("delete-snapshot", **about))
        peer = await page.live.log_in()
        assert not (await peer.command(write_16(0, 1), data=b"x" * 512)).status
        await peer.log_out()
        await page.do(await page.preview("snapshot", **about))
        assert "out of date" in await outdated(page, restore)


@pytest.mark.slow
async def test_preview_is_outdated_after_a_cli_command(tmp_path):
    targets = {TARGET: {"initiators": [INITIATOR]}}
    async with serving_web_api(tmp_path, disks=DISKS, targets=targets) as page:
        preview = await page.preview("admit", initiator=NODE.format(1))
        words = ["allow", str(page.config), NODE.format(2)]
        assert not (await asyncio.to_thread(CliRunner().invoke, main, words)).exit_code
        assert "nothing was changed" in await outdated(page, preview)
        await page.do(await page.preview("admit", initiator=NODE.format(1)))
        assert allowed(page) == [INITIATOR, NODE.format(2), NODE.format(1)]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["# a comment\n", "nonsense"])
async def test_preview_is_outdated_after_a_manual_config_edit(tmp_path, change):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        for action in ({"action": "detach", "disk": "data"}, {"action": "password"}):
            preview = await page.preview(**action)
            text = page.config.read_text()
            page.config.write_text(change + text)
            assert "nothing was changed" in await outdated(page, preview)
            assert page.config.read_text() == change + text
            page.config.write_text(text)


@pytest.mark.slow
async def test_detach_is_outdated_after_a_host_logs_in(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        preview = await page.preview("detach", disk="data")
        await page.live.log_in()
        assert "nothing was changed" in await outdated(page, preview)


@pytest.mark.slow
async def test_preview_is_outdated_after_the_web_process_restarts(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        preview = await page.preview("grow", disk="data", size="16 MiB")
        page.restart()
        assert "the server was restarted" in await outdated(page, preview)


async def test_action_is_rejected_if_the_server_has_stopped(tmp_path):
    """The web UI never opens disks itself, because the next server may be about to."""
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        previews = [
            await page.preview("grow", disk="data", size="16 MiB"),
            await page.preview("snapshot", disk="data", snapshot="a"),
        ]
    for preview in previews:
        assert "no server is running" in await outdated(page, preview)


@pytest.mark.slow
async def test_failed_action_returns_the_cli_error(tmp_path):
    """A repeated confirmation gets the same error."""
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        preview = await page.preview("grow", disk="data", size="16 MiB")
        (tmp_path / ".config.toml.old").mkdir()  # so the config cannot change
        for _ in range(2):
            status, answer = await page.ask(f"{PATH}/{preview['id']}", {})
            assert (status, answer["detail"]) == (
                400,
                f"{page.config}: cannot be changed: Is a directory",
            )
        assert page.live.app._units["data"].store.size_bytes == 8 * MIB


# Authorization


@pytest.mark.slow
async def test_read_only_token_cannot_run_actions(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        body = {"action": "detach", "disk": "data"}
        preview = await page.preview(**body)
        for path, content in ((PATH, None), (PATH, body), (f"{PATH}/{preview['id']}", {})):
            for token in (f"Bearer {TOKEN}", f"Bearer {ADMIN}x", ""):
                status, answer = await page.ask(path, content, authorization=token)
                assert status == 401
                assert "pyiscsi-target web --admin" in answer["detail"]
        assert (await page.ask("/api/status", authorization=f"Bearer {TOKEN}"))[0] == 200
        assert (await page.ask("/api/status", client="192.0.2.7"))[0] == 200  # with the admin token


@pytest.mark.slow
async def test_cross_site_requests_are_rejected(tmp_path):
    """This holds even if the other site knows the token."""
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        body = {"action": "detach", "disk": "data"}
        for headers, expected in (
            ({"origin": "http://other.example"}, 403),
            ({"sec_fetch_site": "cross-site"}, 403),
            ({"content_type": "text/plain"}, 415),
            ({"content_type": "application/x-www-form-urlencoded"}, 415),
            ({"content_type": ""}, 415),
            ({"content_type": "application/json; charset=utf-8"}, 200),
        ):
            assert (await page.ask(body=body, **headers))[0] == expected


@pytest.mark.slow
async def test_new_secret_warns_of_the_hosts_that_it_locks_out(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await page.live.log_in()
        for old, are_warned in (
            ("kept", True),
            ("kept", False),
            ("dropped", False),  # it was already locked out
            ("replaced", True),
        ):
            preview = await page.preview("password", old=old)
            assert (INITIATOR in str(preview["warnings"])) == are_warned
            await page.do(preview)


@pytest.mark.slow
async def test_new_secret_is_shown_once_and_only_locally(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        here, there = {}, {"client": "192.0.2.7"}
        through_a_proxy = {"x_forwarded_for": "192.0.2.7"}
        for number, where in enumerate((here, there, through_a_proxy)):
            preview = await page.preview("password", old="kept")
            password = (await page.do(preview, **where))["password"]
            secret = await asyncio.to_thread(Path(password["file"]).read_text)
            assert password["secret"] == (None if where else secret)
            assert password["user"] == ("initiator" if not number else f"initiator-{number + 1}")
            assert (await page.do(preview))["password"]["secret"] is None
            assert secret not in str([record.__dict__ for record in page.live.records])


@pytest.mark.slow
async def test_long_change_of_one_disk_does_not_block_other_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(previews_module, "EXCLUSIVE_S", 0)
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        begun, gate = asyncio.Event(), asyncio.Event()
        handlers = page.live.app.handlers
        snapshot = handlers["snapshot"]

        async def slow_snapshot(request):
            if not request.dry_run:
                begun.set()
                await gate.wait()
            return await snapshot(request)

        handlers["snapshot"] = slow_snapshot
        slow = await page.preview("snapshot", disk="data", snapshot="a")
        running = asyncio.create_task(page.ask(f"{PATH}/{slow['id']}", {}))
        await begun.wait()
        quick = await page.preview("add-target", name="other")
        status, _ = await page.ask(f"{PATH}/{quick['id']}", {})
        gate.set()
        assert (status, (await running)[0]) == (200, 200)


@pytest.mark.slow
async def test_only_the_deletion_of_a_snapshot_walks_its_extents(tmp_path, monkeypatch):
    """On an aged disk, that takes longer than a preview may."""
    plans, plan = [], Merge.plan

    def counted(merge, *arguments):
        plans.append(merge.child.file.name)
        return plan(merge, *arguments)

    monkeypatch.setattr(Merge, "plan", counted)
    disks = {"data": {"path": "data.vhdx", "size": "8 MiB"}}
    async with serving_web_api(tmp_path, disks=disks) as page:
        about = {"disk": "data", "snapshot": "a"}
        await page.do(await page.preview("snapshot", **about))
        preview = await page.preview("delete-snapshot", **about)
        assert not plans
        await page.do(preview)
        assert len(plans) == 1


def open_warnings(preview):
    return [text for text in preview["warnings"] if "any host that can reach the server" in text]


async def test_entry_for_everyone_needs_review_and_says_who_can_write(tmp_path):
    async with serving_web_api(tmp_path, targets={TARGET: {"initiators": []}}) as page:
        for entry, who in {
            "*": "server write",
            "0.0.0.0/0": "over IPv4",
            "::/0": "over IPv6",
            "iqn.*": "matching name",
        }.items():
            preview = await page.preview("allow", initiators=[entry])
            (warning,) = open_warnings(preview)
            assert (who in warning, preview["needs_review"]) == (True, True)
        narrow = [NODE.format(1), "192.0.2.0/24", "192.0.2.7", "me@localhost"]
        assert not open_warnings(await page.preview("allow", initiators=narrow))


async def test_every_change_that_opens_a_target_to_everyone_warns_but_no_other(tmp_path):
    async def warns(action, **fields):
        preview = await page.preview(action, **fields)
        await page.do(preview)
        return bool(open_warnings(preview))

    async with serving_web_api(tmp_path, targets={TARGET: {"initiators": []}}) as page:
        assert await warns("change-target", name=TARGET, allow=["*"])
        assert not await warns("allow", initiators=[NODE.format(1)])
        assert not await warns("disable-target", name=TARGET)
        assert await warns("enable-target", name=TARGET)
        assert not await warns("password")
        assert not await warns("allow", initiators=["::/0"])
        assert await warns("change-target", name=TARGET, chap="off")
        assert await warns("add-target", name="second", allow=["0.0.0.0/0"])


async def test_new_iqn_is_one_change_with_its_settings_and_sessions(tmp_path):
    iqn = "iqn.2027-01.example.test:disks"
    async with serving_web_api(tmp_path) as page:
        await page.live.log_in()
        preview = await page.preview("change-target", name=TARGET, iqn=iqn, description="SQL")
    (change,) = preview["changes"]
    after = {difference["key"]: difference["after"] for difference in change["differences"]}
    assert (change["action"], change["name"]) == ("changed", TARGET)
    assert (after["iqn"], after["description"]) == (iqn, "SQL")
    assert INITIATOR in change["sessions"][0]


async def test_first_description_is_previewed_without_a_previous_one(tmp_path):
    async with serving_web_api(tmp_path) as page:
        preview = await page.preview("change-target", name=TARGET, description="SQL")
    assert preview["changes"][0]["description"][1:] == ['The description will be set to "SQL"']
