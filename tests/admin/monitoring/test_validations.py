"""A validation is one of the recent events, and no initiator can pose as one."""

import asyncio

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control import ask
from pyiscsi_target.cli import main
from pyiscsi_target.client import Initiator, Portal, Reservations, Session
from pyiscsi_target.client.connection import on_connected
from pyiscsi_target.validate.nodes import isid_of
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


def retained(live):
    """Return the events since the server became ready."""
    events = live.app._events.later_than(0)
    return events[[one["event"] for one in events].index("ready") + 1 :]


@pytest.mark.slow
async def test_validation_is_one_event_and_the_log_has_all(tmp_path):
    config = config_of(tmp_path, targets={TARGET: {"initiators": [INITIATOR, f"{INITIATOR}2"]}})
    async with serving(config, tmp_path) as live:
        words = ["validate", str(tmp_path / "config.toml"), "--challenge-wait", "0"]
        done = await asyncio.to_thread(CliRunner().invoke, main, words)
        assert done.exit_code == 0, done.output
        assert [one for one in retained(live) if one["event"] != "validation"] == []
        assert ["result" in one for one in retained(live)] == [True]
        assert live.events("login")
        assert live.events("reservation_changed")
        assert not live.app.alerts.find()


async def test_initiator_with_the_validators_name_and_isid_is_not_hidden(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        portal, initiator = Portal(*live.address()), Initiator(INITIATOR, isid=isid_of(1, 1))
        peers = []
        token = on_connected.set(lambda host, port: peers.append(f"{host}:{port}"))
        validator = await Session.connect(portal, TARGET, initiator)
        on_connected.reset(token)
        request = {"target": TARGET, "run": "1", "peer": peers[0]}
        await asyncio.to_thread(ask, tmp_path / "state", "validation", **request)
        await validator.ready(0)
        await Reservations(validator, 0).register(1)
        assert [one["event"] for one in retained(live)] == ["login"]  # before it was reported
        await Reservations(validator, 0).register_and_ignore(0)
        async with Session.connect(portal, TARGET, initiator) as impostor:
            await impostor.ready(0)
            await Reservations(impostor, 0).register(2)
        assert [one["event"] for one in retained(live)][1:] == [
            "login",
            "reservation_changed",
            "logout",
        ]
        validator.drop()
