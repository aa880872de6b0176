"""A running server with two disks and two portals, and a way to break it."""

import pytest

from pyiscsi_target.validate.checks import arbitration
from tests.support.servers.broken_target import Breaker
from tests.support.servers.live import MIB, config_of, serving


@pytest.fixture(autouse=True)
def few_takeovers():
    """Run 3 takeovers instead of 100, which would time out on a busy machine.

    Using `monkeypatch` here would make it the first fixture, so it would undo its changes last.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(arbitration, "_DISKS", 3)
        patch.setattr(arbitration, "_TAKEOVERS_MAXIMUM_S", float("inf"))
        yield


@pytest.fixture
async def live(tmp_path):
    config = config_of(
        tmp_path,
        server={"portals": ["127.0.0.1:0", "127.0.0.1:0"]},
        disks={name: {"path": f"{name}.img", "size": 4 * MIB} for name in ("disk", "other")},
    )
    async with serving(config, tmp_path) as server:
        yield server


@pytest.fixture
def breaker(live, monkeypatch):
    return Breaker(monkeypatch, live)
