"""`serve` without arguments, from an empty directory to a login."""

import asyncio
import sys

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.config.load import load_config
from tests.support.servers.server import portals_of
from tests.support.system.process import child

SERVE = ["serve", "--portal", "127.0.0.1:0", "--web", "off"]


@pytest.mark.slow
def test_an_empty_server_is_set_up_with_short_names(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*words):
        return CliRunner().invoke(main, words)

    async def luns(portal, target):
        node = Initiator(name="iqn.1991-05.com.microsoft:node2.lab.example")
        async with Session.connect(Portal.parse(portal), target, node) as session:
            return await session.report_luns()

    with child([sys.executable, "-m", "pyiscsi_target", *SERVE], cwd=tmp_path) as server:
        server.wait_for_line(r"event=ready\b")
        for words in (
            "target add sql",
            "disk add quorum 8MiB",
            "disk add data 1GiB",
            "allow node1.lab.example node2.lab.example",
        ):
            assert run(*words.split()).exit_code == 0
        (target,) = load_config(tmp_path / "config.toml").targets
        assert asyncio.run(luns(portals_of(server)[0], target)) == [0, 1]
        assert "already running" in run(*SERVE).stderr
        assert server.stop() == 0
    assert sorted(path.name for path in (tmp_path / "disks").iterdir()) == [
        "data.vhdx",
        "quorum.vhdx",
    ]


def test_init_can_write_the_empty_config(tmp_path):
    file = tmp_path / "lab.toml"
    assert CliRunner().invoke(main, ["init", str(file), "--empty", "--chap"]).exit_code == 2
    assert CliRunner().invoke(main, ["init", str(file), "--empty"]).exit_code == 0
    config = load_config(file)
    assert (config.targets, config.disks) == ({}, {})
