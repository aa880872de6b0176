"""The journal of a VHDX child on Windows' own Python: on Windows, or under Wine."""

import asyncio
from functools import partial

import pytest

from tests.cluster.test_kill_during_writes import read_back, write_until_killed
from tests.support.servers.server import TARGET
from tests.support.storage.images import MIB
from tests.support.storage.vhdx_disks import child_of_full_image
from tests.windows.server import serving, wait_for_host_record

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]

CONFIG = """
[server]
portals = ["127.0.0.1:0"]
web = false
[disks.data]
path = "child.vhdx"
io_route = "{io_route}"
[targets."{target}"]
luns = {{ 0 = "data" }}
initiators = ["*"]
"""


@pytest.mark.parametrize("io_route", ["auto", "inline"])
def test_acknowledged_write_back_writes_survive_a_kill(windows, tmp_path, io_route):
    child_of_full_image(tmp_path / "child.vhdx", 16 * MIB)
    config, journal = tmp_path / "lab.toml", tmp_path / "child.vhdx.journal"
    config.write_text(CONFIG.format(io_route=io_route, target=TARGET), "utf-8")
    wait = partial(wait_for_host_record, windows, windows.path(config))
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        with serving(windows, windows.path(config)) as (server, portal):
            address = portal.host, portal.port
            # Under Wine, the connection of a killed process does not always close.
            writing = write_until_killed(server, address, wait, fua=False, awaits_close=False)
            numbers = runner.run(writing)
        assert numbers
        assert journal.exists()
        with serving(windows, windows.path(config)) as (server, portal):
            runner.run(read_back((portal.host, portal.port), numbers))
            assert not journal.exists()
