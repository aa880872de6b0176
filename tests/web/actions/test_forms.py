"""What the server tells forms: labels and defaults, errors by field, previews and confirmations."""

from pathlib import Path

import pytest

from pyiscsi_target.admin.actions.targets.validate import Validate
from pyiscsi_target.web.actions.forms import forms
from pyiscsi_target.web.actions.operations import Summary
from tests.support.frontends.web_api import TOKEN, serving_web_api
from tests.support.servers.live import MIB
from tests.support.servers.server import TARGET

DISKS = {"data": {"path": "data.vhdx", "size": 8 * MIB, "max_iops": 500, "write_cache": True}}


def described(preview):
    return "\n".join(line for change in preview["changes"] for line in change["description"])


async def test_changed_setting_reports_the_default_of_this_server(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS, server={"moves": True}) as page:
        _, response = await page.ask("/api/settings?disk=data")
    texts = {one["key"]: (one["text"], one["default_text"]) for one in response["settings"]}
    assert texts["max_iops"] == ("500 IOPS", "Unlimited")
    assert texts["write_cache"] == ("On", "Off")


async def test_errors_are_attributed_to_fields(tmp_path):
    disk = {"action": "change-disk", "disk": "data"}
    email = {"action": "add-notification", "name": "a", "service": "email", "recipient": ["a@b"]}
    teams = {"action": "add-notification", "name": "a", "service": "teams"}
    cases = [
        ({**disk, "set": ["max_iops=0", "space_limit=x"]}, {"max_iops", "space_limit"}, "too low"),
        ({**disk, "set": ["odx=true", "copy_offload=false"]}, {"odx"}, '"Copy offload"'),
        ({**disk, "set": ["max_iops=a read_only"]}, {"max_iops"}, "a read_only"),
        (
            {"action": "change-target", "name": TARGET, "set": ["queue_depth=0"]},
            {"queue_depth"},
            "too low",
        ),
        ({"action": "create-disk", "name": "data", "size": "1 MiB"}, {"name"}, '"data" already'),
        ({"action": "grow", "disk": "data", "size": "x"}, {"size"}, "not a size"),
        ({"action": "map", "disk": "data", "lun": "x"}, {"lun"}, "integer"),
        ({"action": "create-disk", "name": "b", "size": "8 MiB", "lun": 0}, {"lun"}, "0 is in use"),
        ({"action": "allow", "initiators": ["iqn.x"]}, {"initiators"}, "iqn.x"),
        ({"action": "add-target", "name": "b", "allow": ["iqn.x"]}, {"allow"}, "iqn.x"),
        ({"action": "create-disk", "name": "a b", "size": "1 MiB"}, {"name"}, "valid disk name"),
        ({"action": "password", "secret": "short"}, {"secret"}, "12 to 255"),
        ({"action": "change-target", "name": TARGET, "chap_secret": "a"}, {"chap_secret"}, "12 to"),
        ({"action": "change-settings", "discovery_secret": "a"}, {"discovery_secret"}, "12 to"),
        ({**teams, "url": "http://127.0.0.1/hook"}, {"url"}, "chosen service"),
        ({**email, "server": "127.0.0.1", "sender": "a@.."}, {"sender"}, "address"),
        ({**email, "server": "[1]", "sender": "a@b"}, {"server"}, "host name"),
    ]
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        for request, names, text in cases:
            _, error = await page.ask(body=request)
            assert {field["name"] for field in error["fields"]} == names
            assert any(text in field["message"] for field in error["fields"]), error
        _, error = await page.ask(body={"action": "clone", "disk": "size", "name": "copy"})
        assert "fields" not in error


@pytest.mark.slow
async def test_previews_show_old_and_new_values_with_labels(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        preview = await page.preview("change-disk", disk="data", reset=["max_iops"])
        assert '"IOPS limit" will be changed from "500 IOPS" to "Unlimited"' in described(preview)
        assert preview["changes"][0]["details"] == ["max_iops: 500 -> not set"]
        limit = ["max_throughput=64 KiB/s"]
        preview = await page.preview("change-target", name=TARGET, initiator="*", set=limit)
        assert 'from "Unlimited" to "64 KiB/s"' in described(preview)
        preview = await page.preview("change-settings", discovery_secret="twelve letters")
        assert 'user "initiator" will be added' in described(preview)
        assert "twelve letters" not in str(preview)


@pytest.mark.slow
async def test_only_a_plain_success_has_a_confirmation(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:

        async def confirmation(action, **request):
            done = await page.do(await page.preview(action, **request))
            return done["confirmation"]

        assert await confirmation("change-settings", set=["ping_timeout_s=9"]) == [
            "Changed the settings."
        ]
        assert not await confirmation("password")  # a secret
        assert not await confirmation(
            "change-settings", discovery_secret="twelve letters"
        )  # a warning
        assert not await confirmation("change-settings", set=["poll_us=7"])  # a next step


def test_only_actions_with_force_offer_to_continue_anyway():
    can_force = {form["action"]: form["can_force"] for form in forms()}
    assert (can_force["detach"], can_force["create-disk"]) == (True, False)


def test_title_of_an_operation_has_no_gap_for_an_omitted_target():
    assert Summary.of("1", Validate(target=TARGET), Path("c")).title.endswith(f" {TARGET}")
    assert f"{Summary.of('1', Validate(), Path('c')).title}." == Validate.summary


async def test_unmap_quotes_no_config_key_and_marks_the_event_that_restates_it(tmp_path):
    disks = {name: {"path": "ram:", "size": MIB} for name in ("quorum", "data")}
    async with serving_web_api(tmp_path, disks=disks) as page:
        await page.live.log_in()
        preview = await page.preview("unmap", disk="quorum", force=True)
        assert preview["warnings"][-1].startswith(f'Target "{TARGET}" has no LUN 0')
        await page.do(preview)
        _, log = await page.ask("/api/events")
    warnings = [event for event in log["events"] if event["event"] == "reload_warning"]
    assert [event.get("is_requested") for event in warnings] == [True, None]


async def test_unmap_reports_the_lost_lun_in_the_tense_of_each_step(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        await page.live.log_in()
        preview = await page.preview("unmap", disk="data", force=True)
        result = await page.do(preview)
    assert 'will no longer have disk "data"' in " ".join(preview["warnings"])
    assert 'no longer has disk "data"' in " ".join(result["warnings"])


async def test_only_an_unknown_token_is_reported_as_invalid(tmp_path):
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        for token, is_invalid in (("of-the-demo", True), (TOKEN, False), ("", False)):
            status, _ = await page.ask(authorization=f"Bearer {token}")
            challenge = page.response_headers[b"www-authenticate"]
            assert (status, b"invalid_token" in challenge) == (401, is_invalid)
