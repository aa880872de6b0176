"""The program on a taken port may be a server that has the only copy of deleted images."""

import socket

import pytest

from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.server.portal import ONLY_COPY_WARNING, PortalError, Portals
from tests.support.frontends.commands import fails
from tests.support.servers.live import config_of, serving

START = "pyiscsi-target serve"


@pytest.fixture
def taken():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield Endpoint(*listening.getsockname())


async def test_status_does_not_advise_a_second_server_after_the_state_was_deleted(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path), tmp_path) as live:
        config = config_of(tmp_path, server={"portals": [str(Endpoint(*live.address()))]})
        # In one step, because the server may still be adding files.
        config.server.state_dir.rename(tmp_path / "deleted")
        for options in ([], ["--watch"]):
            output = await fails("status", file, *options, status=1)
            assert ONLY_COPY_WARNING in output
            assert START not in output
        assert not config.server.state_dir.exists()
    assert START in await fails("status", file, status=1)


@pytest.mark.slow
async def test_status_of_a_stopped_lab_ignores_the_port(tmp_path, taken):
    async with serving(config_of(tmp_path), tmp_path):
        pass
    config_of(tmp_path, server={"portals": [str(taken)]})
    assert START in await fails("status", tmp_path / "config.toml", status=1)


async def test_check_warns_for_each_kind_of_port(tmp_path, taken):
    for server in ({"portals": [str(taken)]}, {"web": str(taken)}):
        config_of(tmp_path, server=server)
        assert ONLY_COPY_WARNING in await fails("check", tmp_path / "config.toml", status=1)


async def test_running_server_is_not_suspected_of_having_a_new_port(tmp_path, taken):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path), tmp_path):
        config_of(tmp_path, server={"portals": [str(taken)]})
        outputs = [await fails(command, file, status=1) for command in ("check", "reload")]
        config_of(tmp_path, server={"web": str(taken)})
        outputs.append(await fails("check", file, status=1))
    for output in outputs:
        assert str(taken) in output
        assert "state directory" not in output


def test_failed_start_warns_once_for_all_portals(taken):
    endpoints = [taken, Endpoint("0.0.0.0", taken.port)]
    with pytest.raises(PortalError) as raised:
        Portals().prepare(endpoints)
    assert str(raised.value).count(ONLY_COPY_WARNING) == 1
    assert all(str(endpoint) in str(raised.value) for endpoint in endpoints)
