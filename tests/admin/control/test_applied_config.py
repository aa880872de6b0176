"""The lists show what the server is running, and flag edits of the file that it has not applied."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.server import TARGET

OTHER = "iqn.2026-11.example.test:node2"
NOTHING_PENDING = (200, {"changes": [], "problems": []})


def rules_of(listing):
    return [rule["rule"] for rule in listing["targets"][0]["initiators"]]


@pytest.mark.slow
async def test_node_removed_from_the_file_is_listed_until_the_edit_is_applied(tmp_path):
    async with serving_web_api(
        tmp_path, targets={TARGET: {"initiators": [OTHER, INITIATOR]}}
    ) as page:

        async def target_list(*options):
            words = ["target", "list", str(page.config), *options]
            return await asyncio.to_thread(CliRunner().invoke, main, words)

        page.config.write_text(page.config.read_text() + "# only a comment\n")
        assert await page.ask("/api/pending") == NOTHING_PENDING
        page.config.write_text(page.config.read_text().replace(INITIATOR, "iqn.2026-11.a.b:c"))

        listing = json.loads((await target_list("--json")).stdout)
        _, inventory = await page.ask("/api/inventory")
        assert rules_of(listing) == rules_of(inventory) == [OTHER, INITIATOR]
        _, pending = await page.ask("/api/pending")
        assert pending == listing["pending"]
        assert pending["changes"][0]["differences"][0]["removed"][0]["value"] == INITIATOR
        assert "reload" in (await target_list()).stderr

        await page.do(await page.preview("reload"))
        assert INITIATOR not in rules_of((await page.ask("/api/inventory"))[1])
        assert await page.ask("/api/pending") == NOTHING_PENDING
        assert not (await target_list()).stderr


async def test_running_config_is_listed_although_the_file_and_a_secret_are_unusable(tmp_path):
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("twelve bytes or more")
    target = {"chap": {"user": "cluster", "secret_file": "secret"}}
    async with serving_web_api(tmp_path, targets={TARGET: target}) as page:
        secret.unlink()
        page.config.write_text("[server\n")
        _, inventory = await page.ask("/api/inventory")
        assert inventory["targets"][0]["chap_users"] == ["cluster"]
        _, pending = await page.ask("/api/pending")
        assert "TOML" in pending["problems"][0]
        await page.refused("reload")
