"""The facts and advice that the server gives the forms and pages of the web UI."""

import re

import pytest

from tests.support.frontends.commands import succeeds
from tests.support.frontends.web_api import ADMIN, PATH, TOKEN, serving_web_api
from tests.support.servers.live import MIB
from tests.support.servers.server import TARGET

OTHER = "iqn.2026-11.lab.example:other"
NODE = "iqn.2026-11.lab.example:node1"
DISKS = {"data": {"path": "data.vhdx", "size": 8 * MIB}}


async def act(page, action, **fields):
    return await page.do(await page.preview(action, **fields))


async def get(page, path):
    status, response = await page.ask(path)
    assert status == 200, response
    return response


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("targets", [[OTHER], [], [TARGET, OTHER]])
async def test_detached_image_reports_its_only_target(tmp_path, targets):
    configured = {TARGET: {}, OTHER: {"luns": {}}}
    async with serving_web_api(tmp_path, disks=DISKS, targets=configured) as page:
        await act(page, "unmap", disk="data", target=TARGET)
        for target in targets:
            await act(page, "map", disk="data", target=target)
        await act(page, "detach", disk="data")
        (image,) = (await get(page, "/api/images"))["detached"]
        assert image["target"] == (OTHER if targets == [OTHER] else None)


async def test_detached_image_includes_its_snapshots(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await succeeds("disk", "snapshot", "monday", "data", "--config", page.config)
        (disk,) = (await get(page, "/api/inventory"))["disks"]
        await act(page, "detach", disk="data")
        (image,) = (await get(page, "/api/images"))["detached"]
        assert (image["snapshots"], image["deletable_with_snapshots"]) == (1, True)
        own_bytes = (tmp_path / "data.vhdx").stat().st_blocks * 512
        assert image["allocated_bytes"] == own_bytes + disk["snapshots"][0]["file_bytes"]

        (tmp_path / "data.vhdx").touch()
        (image,) = (await get(page, "/api/images"))["detached"]
        assert "modified" in image["why_kept"]  # deleting the snapshots would not help


async def test_chap_needs_review_only_if_it_locks_out_a_node(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        preview = await page.preview("password")
        assert preview["warnings"]
        assert not preview["needs_review"]
        await page.live.log_in()
        assert (await page.preview("password"))["needs_review"]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("old", ["replaced", "kept"])
async def test_secret_version_changes_with_the_newest_secret(tmp_path, old):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        first = (await act(page, "password"))["password"]["version"]
        assert (await get(page, "/api/inventory"))["secret_versions"] == {TARGET: first}
        second = (await act(page, "password", old=old))["password"]["version"]
        assert (await get(page, "/api/inventory"))["secret_versions"] == {TARGET: second}
        assert first != second


async def test_commands_name_the_secret_of_a_node_that_has_its_own(tmp_path):
    for name in ("shared", "own"):
        (tmp_path / name).write_text(f"never-shown-{name}")
        (tmp_path / name).chmod(0o600)
    rule = {"name": NODE, "chap": {"user": "node1", "secret_file": "own"}}
    target = {"initiators": [rule, f"{NODE}0"], "chap": {"user": "all", "secret_file": "shared"}}
    async with serving_web_api(tmp_path, disks=DISKS, targets={TARGET: target}) as page:
        response = await get(page, f"/api/connect?target={TARGET}")
    (note,) = [note for note in response["notes"] if NODE in note]
    assert '"node1"' in note
    assert str(tmp_path / "own") in note
    assert "never-shown" not in str(response)


async def test_sign_in_state_reports_what_a_token_permits(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        for token, role in ((ADMIN, "admin"), (TOKEN, "reader"), ("garbage", "anonymous")):
            _, state = await page.ask("/api/sign-in", authorization=f"Bearer {token}")
            assert state["role"] == role


async def test_errors_about_secrets_name_no_options(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await act(page, "password")
        await act(page, "password", old="kept")
        assert " --" not in await page.refused("password")
        assert " --" not in await page.refused("password", old="dropped", user="node")


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "fields",
    [
        {"action": "grow", "disk": "data", "size": "100 TiB"},
        {"action": "create-disk", "name": "new", "size": "100 TiB"},
        {"action": "create-disk", "name": "new", "size": "100 TiB", "format": "vhd"},
        {"action": "create-disk", "name": "new", "size": "60 TiB", "kind": "fixed"},
    ],
)
async def test_errors_about_sizes_have_units_and_no_config_keys(tmp_path, fields):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        status, response = await page.ask(PATH, fields)
    assert status == 400, response
    assert "TiB" in response["detail"]
    assert not re.search(r"\d{10}|remove kind", response["detail"])


async def test_command_that_makes_a_job_daily_has_the_day(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS, server={"backup_folder": "backups"}) as page:
        folder = str(tmp_path / "backups")
        await act(page, "add-backup-job", name="weekly", folder=folder, day=["sunday"])
        preview = await page.preview("change-backup-job", name="weekly", day=[])
        assert preview["command"].endswith("--day daily")


@pytest.mark.slow
async def test_restore_that_makes_a_host_stale_is_more_than_a_brief_confirmation(tmp_path):
    about = {"disk": "data", "snapshot": "monday"}
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await act(page, "snapshot", **about)
        assert (await act(page, "restore", **about))["confirmation"]
        peer = await page.live.log_in()
        await peer.ready()
        peer.close()
        await page.live.until(lambda: not page.live.app.connections.open)
        done = await act(page, "restore", **about, force=True)
    assert "is stale" in done["text"]
    assert not done["confirmation"]


async def test_restore_mentions_a_detached_disk_of_the_same_snapshot(tmp_path):
    disks = {name: {"path": f"{name}.vhdx", "size": 8 * MIB} for name in ("data", "log", "other")}
    config = "--config", tmp_path / "config.toml"
    async with serving_web_api(tmp_path, disks=disks) as page:
        await act(page, "snapshot", disk=["data", "log"], snapshot="monday")
        await act(page, "snapshot", disk="other", snapshot="monday")
        for disk in ("log", "other"):
            await succeeds("disk", "detach", disk, *config)
        preview = await page.preview("restore", disk="data", snapshot="monday")
    (warning,) = [text for text in preview["warnings"] if "detached" in text]
    assert 'Disk "log"' in warning
