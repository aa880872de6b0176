"""`disk change`, `settings change`, `settings list`, and the settings of `target change`."""

import asyncio
import json
import tomllib
from typing import get_args

import pytest
from click.testing import CliRunner
from pydantic import BaseModel

from pyiscsi_target.cli import main
from pyiscsi_target.config.editing.settings import EXCLUDED, NOT_IN_WEB_UI, settings_of
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.model import (
    Config,
    DiskConfig,
    InitiatorRule,
    ServerConfig,
    TargetConfig,
)
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB
from tests.support.servers.server import TARGET

TABLES = (ServerConfig, DiskConfig, TargetConfig, InitiatorRule)
SECRET = "twelve letters"
TEXT = f"""\
# The data disk
[disks.data]
path = "disks/data.vhdx"
size = "8 MiB"

[targets."{TARGET}"]
luns = {{ 0 = "data" }}
initiators = ["iqn.2026-11.a:* iqn.2026-11.b:*", "{INITIATOR}", "192.0.2.7"]
"""
SERVED = {
    "disks": {"data": {"path": "disks/data.img", "size": MIB}},
    "targets": {TARGET: {"initiators": [INITIATOR]}},
}


@pytest.fixture
def config(tmp_path):
    (file := tmp_path / "config.toml").write_text(TEXT)
    return file


def run(config, line, *more, stdin=None):
    return CliRunner().invoke(main, [*line.split(), *more, "--config", str(config)], stdin)


def succeed(config, line, *more, stdin=None):
    result = run(config, line, *more, stdin=stdin)
    assert not result.exit_code, result.output
    return result.output


def test_every_key_is_a_setting_or_is_excluded_with_a_reason():
    for name, field in Config.model_fields.items():
        kinds = {field.annotation, *get_args(field.annotation)}
        assert kinds.isdisjoint(TABLES) == (name in EXCLUDED[Config]), name
    for model in TABLES:
        keys = {field.alias or name for name, field in model.model_fields.items()}
        reachable = {setting.path[0] for setting in settings_of(model).values()}
        assert keys - reachable == EXCLUDED[model].keys()
        for setting in settings_of(model).values():  # a table cannot be typed as one value
            classes = [one for one in setting.types if isinstance(one, type)]
            assert not any(issubclass(one, BaseModel) for one in classes), setting.key
            assert setting.field.description
            assert "_" not in setting.display.label
            assert len(setting.display.help) <= 50, setting.key  # one line of a form
    assert {*NOT_IN_WEB_UI} <= {key for model in TABLES for key in settings_of(model)}


@pytest.mark.parametrize(
    ("listing", "command"),
    [
        ("", "settings change"),
        ("--disk data", "disk change data"),
        ("--target disks", "target change disks"),
        (f"--initiator {INITIATOR}", f"target change disks --initiator {INITIATOR}"),
    ],
)
def test_every_setting_can_be_set_listed_and_reset(config, listing, command):
    def listed():
        found = json.loads(succeed(config, f"settings list {listing} --json"))["settings"]
        return {one["key"]: one for one in found}

    def sample(one):
        return next(iter(one["values"]), None) or one["example"] or "4096"

    before, defaults = load_config(config), listed()
    values = {key: sample(one) for key, one in defaults.items()}
    values |= {"web_https": "true"} if "web_https" in values else {}
    succeed(config, command, *(f"--set={key}={value}" for key, value in values.items()))
    for key, one in listed().items():
        assert not one["is_default"], key
        assert one["values"] == ["***" if key == "on_problem" else values[key]]
    succeed(config, command, *(f"--reset={key}" for key in values))
    assert listed() == defaults
    assert load_config(config).model_dump(warnings=False) == before.model_dump(warnings=False)
    assert "# The data disk\n[disks.data]" in config.read_text()


@pytest.mark.parametrize(
    ("line", "detail"),
    [
        ("settings change --set advertise=192.0.2.1,192.0.2.2", "+192.0.2.2"),
        ("settings change --set web=off", "-> false"),
        ("target change disks --set limits.queue_depth=4", "-> 4"),
    ],
)
def test_preview_shows_the_new_value(config, line, detail):
    assert detail in succeed(config, line, "--dry-run", "--json")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("disk change data", "--set KEY=VALUE"),
        ("disk change data --set max_iops=5,000", "write 5000"),
        ("disk change data --set thin", "thin=VALUE"),
        ("disk change data --set thin=perhaps", "must be true or false"),
        ("disk change data --set max_iops=0", "use at least 1"),
        ("disk change data --set max_iop=1", "did you mean max_iops?"),
        ("disk change data --set thin=on --set thin=off", "takes one value"),
        ("disk change data --set thin=on --reset thin", "both set and reset"),
        ("disk change data --set path=other.img", "content"),
        ("disk change data --reset size", "disk resize"),
        ("disk change data --set description=\x1b", "control character"),
        ("settings change --set state_dir=other", "identities"),
        ("settings change --reset discovery", "options for discovery"),
        ("settings change --set discovery.chap.secret_file=x", "options for discovery"),
        ("settings change --discovery-chap on", "needs a secret"),
        ("target change disks --reset chap", "options for CHAP"),
        ("target change disks --reset luns", "disk unmap"),
        ("target change disks --reset initiators", "deny"),
        (f"target change disks --initiator {INITIATOR} --reset luns", "which disks"),
        ("target change disks --initiator 192.0.2.8 --set max_iops=1", "192.0.2.7"),
    ],
)
def test_rejected_change_leaves_the_config_alone(config, line, message):
    result = run(config, line)
    assert result.exit_code == 2
    assert message in result.stderr
    assert config.read_text() == TEXT


def test_settings_of_one_initiator_keep_the_order_of_the_rules(config):
    before = [*map(str, load_config(config).targets[TARGET].initiators)]
    for entry in ("iqn.2026-11.b:*", "192.0.2.7"):
        succeed(config, f"target change disks --initiator {entry} --set max_iops=9")
    succeed(config, "target change disks --initiator 192.0.2.7 --chap-stdin", stdin=SECRET)
    target = load_config(config).targets[TARGET]
    assert [*map(str, target.initiators)] == before
    assert [rule.max_iops for rule in target.initiators] == [None, 9, None, 9]
    assert target.initiators[-1].chap[0].secret.reveal() == SECRET.encode()
    assert not target.chap


def test_discovery_secrets_are_stored_in_files_and_deleted_with_chap(config):
    line = "settings change --discovery-stdin --discovery-mutual-stdin"
    output = succeed(config, line, stdin=f"{SECRET}\n{SECRET}!\n")
    assert SECRET not in output + config.read_text()
    discovery = load_config(config).server.discovery
    assert discovery.chap[0].secret.reveal() == SECRET.encode()
    succeed(config, "settings change --discovery-chap off")
    assert not discovery.chap[0].secret.path.exists()
    assert not tomllib.loads(config.read_text())["server"]


@pytest.mark.slow
async def test_setting_that_needs_a_restart_is_saved_and_blocks_no_other_change(tmp_path):
    async with serving_web_api(tmp_path, **SERVED) as page:
        running = page.live.app.running
        poll_us = running.config.server.poll_us
        preview = await page.preview("change-settings", set=["poll_us=7", "max_connections=99"])
        assert "requires a restart" in preview["changes"][0]["details"]
        await page.do(preview)
        assert load_config(page.config).server.poll_us == 7
        await page.do(await page.preview("change-disk", disk="data", set=["max_iops=5"]))
        assert not (await asyncio.to_thread(run, page.config, "reload")).exit_code
        assert (running.config.server.poll_us, running.config.server.max_connections) == (
            poll_us,
            99,
        )
        assert [one.kind for one in page.live.app.alerts.find()] == ["restart_required"]
        page.config.write_text(page.config.read_text().replace("poll_us = 7", "poll_us = 8"))
        assert "restart the server" in (await asyncio.to_thread(run, page.config, "reload")).output
        await page.do(await page.preview("change-settings", set=[f"poll_us={poll_us}"]))
        assert not running.config.source.deferred


@pytest.mark.slow
async def test_making_a_disk_in_use_read_only_needs_force(tmp_path):
    disks = {"data": {"path": "data.img", "size": MIB}}  # new images then go to another directory
    async with serving_web_api(tmp_path, **{**SERVED, "disks": disks}) as page:
        await page.live.log_in()
        preview = await page.preview("change-disk", disk="data", set=["read_only=true"])
        assert preview["id"] is None
        assert "would become read-only" in str(preview)
        await page.do(
            await page.preview("change-disk", disk="data", set=["read_only=on"], force=True)
        )
        assert page.live.app._units["data"].read_only


@pytest.mark.slow
async def test_web_ui_cannot_widen_its_own_rights(tmp_path):
    async with serving_web_api(tmp_path, **SERVED) as page:
        (tmp_path / "disks/link").symlink_to(tmp_path)
        before = page.config.read_text()
        for key in NOT_IN_WEB_UI:
            assert "cannot change" in await page.refused("change-settings", set=[f"{key}=disks"])
            assert "cannot change" in await page.refused("change-settings", reset=[key.upper()])
        for key in ("disk_folders", "parent_folders"):
            for path in ("state", "disks/..", "disks/link", str(tmp_path.parent)):
                error = await page.refused("change-settings", set=[f"{key}=disks", f"{key}={path}"])
                assert "can only use the directories" in error
        assert "can only use" in await page.refused("change-settings", set=["disk_folders=disks/a"])
        assert page.config.read_text() == before
        await page.do(await page.preview("change-settings", set=["parent_folders=disks/golden"]))
