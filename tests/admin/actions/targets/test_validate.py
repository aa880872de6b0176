"""The Validate action never writes, and reserves only a disk that is empty and unused."""

import asyncio
from contextlib import contextmanager

import pytest

from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.admin.actions.targets.validate import Validate
from pyiscsi_target.admin.control import ask
from pyiscsi_target.server.access.acl import Source
from pyiscsi_target.util.errors import ExpectedError
from pyiscsi_target.validate import node_names
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.reserving import REGISTER, reserve_out
from tests.support.servers.live import MIB

DISKS = {"disk": {"path": "disk.img"}}


def reservations_of(page):
    return page.live.app._units["disk"].reservations


@pytest.mark.exhaustive(after=2)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize("use", ["data", "registration", None])
async def test_only_an_empty_unused_disk_is_reserved_and_none_is_written(tmp_path, use):
    image = tmp_path / "disk.img"
    image.write_bytes((b"data" if use == "data" else bytes(4)) + bytes(8 * MIB - 4))
    async with serving_web_api(tmp_path, disks=DISKS) as page:
        if use == "registration":
            await reserve_out(await page.live.log_in(), REGISTER, 0, 1)
        before, modified_ns = reservations_of(page), image.stat().st_mtime_ns
        for option in ("idle", "allow_writes"):
            assert (await page.ask(body={"action": "validate", option: True}))[0] == 422
        done = await page.do(await page.preview("validate"))
        assert done["result"]["conclusion"] == ("unproven" if use else "ready")
        assert bool(done["errors"]) == bool(use)
        assert (reservations_of(page) == before) == bool(use)  # this includes the generation
        assert reservations_of(page).registrations == before.registrations
        assert image.stat().st_mtime_ns == modified_ns


@pytest.mark.exhaustive
async def test_target_that_allows_only_remote_addresses_is_validated(tmp_path):
    async with serving_web_api(tmp_path) as page:
        page.config.write_text(page.config.read_text().replace('["*"]', '["192.0.2.7"]'))
        await asyncio.to_thread(ask, page.state_dir, "reload")
        before, running = page.config.read_text(), page.live.app.running
        preview = await page.preview("validate")
        assert "temporary access" in preview["warnings"][-1]
        assert (await page.do(preview))["result"]["conclusion"] == "ready"
        assert page.config.read_text() == before
        (target,), name = running.config.targets, node_names(2)[0]
        assert running.luns_for(target, name, Source("127.0.0.1")) is None

        rule = {"target": target, "host": "127.0.0.1", "names": [name]}
        await asyncio.to_thread(ask, page.state_dir, "allow_validator", **rule)
        assert running.targets.authentication(target, name, Source("127.0.0.1")).chap
        assert running.luns_for(target, name, Source("192.0.2.8")) is None


@pytest.mark.slow
async def test_cancelled_validation_leaves_no_registration(tmp_path):
    async with serving_web_api(tmp_path) as page:

        @contextmanager
        def cancel_once_registered(step):
            if reservations_of(page).registrations:
                raise ExpectedError("cancelled")
            yield lambda done, total: None

        context = ActionContext(page.config, progress=cancel_once_registered)
        with pytest.raises(ExpectedError, match="cancelled"):
            await asyncio.to_thread(Validate().run, context)
        assert not reservations_of(page).registrations
