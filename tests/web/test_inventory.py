"""The inventory route, and the tables that connect the web UI to the actions."""

import asyncio
import json
import re
import threading

import pytest

from pyiscsi_target.web import inventory
from pyiscsi_target.web.actions import previews
from pyiscsi_target.web.actions.forms import MAY_AFFECT_SESSIONS, forms
from pyiscsi_target.web.app import STATIC
from tests.support.frontends.web_api import TOKEN, serving_web_api


def rows_of(script):
    return set(re.findall(r'^  "([\w ]+)": ', (STATIC / script).read_text(), re.MULTILINE))


def test_every_button_and_choice_is_known_to_the_scripts():
    assert {form["on"] for form in forms()} == rows_of("actions/placements.js")
    choices = {field["choices"] for form in forms() for field in form["fields"]}
    assert choices - {"", "settings"} == rows_of("actions/fields.js") | rows_of(
        "actions/backup_fields.js"
    )


def test_every_action_that_may_affect_sessions_has_a_form():
    assert {one["action"] for one in forms() if one["may_affect_sessions"]} == MAY_AFFECT_SESSIONS


def test_every_script_that_is_imported_exists():
    for script in STATIC.rglob("*.js"):
        for name in re.findall(r'^import .*"(.+)";$', script.read_text("utf-8"), re.MULTILINE):
            assert (script.parent / name).is_file(), script


async def test_inventory_needs_the_read_token_and_has_no_secrets(tmp_path):
    async with serving_web_api(tmp_path) as page:
        secret = (await page.do(await page.preview("password")))["password"]["secret"]
        for path in ("/api/events", "/api/backups", "/api/drives", "/api/inventory"):
            assert (await page.ask(path, client="192.0.2.7", authorization=""))[0] == 401
            status, body = await page.ask(path, client="192.0.2.7", authorization=f"Bearer {TOKEN}")
            assert status == 200
            assert secret not in json.dumps(body)
        assert body["targets"][0]["chap_users"] == ["initiator"]


@pytest.mark.slow
async def test_a_hung_file_system_blocks_only_one_thread(tmp_path, monkeypatch):
    calls, release = [], threading.Event()
    read_inventory = inventory.read_inventory

    def hang(*arguments):
        calls.append(arguments)
        release.wait()
        if len(calls) == 1:  # the server must not log this, because its request has timed out
            raise OSError("the share is gone")
        return read_inventory(*arguments)

    monkeypatch.setattr(inventory, "read_inventory", hang)
    async with serving_web_api(tmp_path) as page:
        with monkeypatch.context() as patch:
            patch.setattr(previews, "READ_TIMEOUT_S", 0.05)
            responses = await asyncio.gather(*(page.ask("/api/inventory") for _ in range(5)))
        release.set()
        assert {status for status, _ in responses} == {503}
        assert (await page.ask("/api/inventory"))[0] == 200
        assert len(calls) == 2
