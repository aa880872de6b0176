"""A command's --force applies to its own change, and not to a refused edit of the file."""

import shutil

import pytest

from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.frontends.commands import change, result_of, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

NODE, IDLE_NODE = "iqn.2026-11.example.test:node", "iqn.2026-11.example.test:idle"
DISKS = {name: {"path": f"{name}.img", "size": MIB} for name in ("data", "spare")}
TARGETS = {
    TARGET: {"luns": {0: "data"}, "initiators": [NODE, IDLE_NODE]},
    "iqn.2026-11.example.test:other": {"luns": {0: "spare"}},
}
EDITS = {
    "read_only": ('"data.img"', '"data.img"\nread_only = true'),
    "path": ('"data.img"', '"stale.img"'),
    "luns": ('= "data"', '= "spare"'),
    "disabled_addresses": ("[server]", '[server]\ndisabled_addresses = ["127.0.0.1"]'),
    "max_iops": ('"data.img"', '"data.img"\nmax_iops = 9000'),
}


@pytest.fixture
async def live(tmp_path):
    async with serving(config_of(tmp_path, disks=DISKS, targets=TARGETS), tmp_path) as live:
        shutil.copy(tmp_path / "data.img", tmp_path / "stale.img")
        async with Session.connect(Portal(*live.address()), TARGET, Initiator(NODE)) as session:
            session.on_message = lambda _: session.drop()  # or a revocation would wait for it
            yield live


def edit(directory, keys):
    file = directory / "config.toml"
    for key in keys.split():
        old, new = EDITS[key]
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))
    return file


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("keys", "command"),
    [
        ("read_only", "target remove other"),
        ("path", "target change other --state disabled"),
        ("luns", "target disable other"),
        ("read_only", "disk detach spare"),
        ("read_only", "disk unmap spare"),
        ("read_only", "disk change data --set max_iops=500"),
        ("read_only path", "disk change data --set read_only=true"),
        ("disabled_addresses", "portal disable 127.0.0.2"),
        ("path", "settings change --set max_connections=50"),
    ],
)
async def test_forced_command_names_the_edit_and_changes_nothing(live, tmp_path, keys, command):
    file = edit(tmp_path, keys)
    text, running = file.read_text(), live.app.running.config
    for options in (["--dry-run"], []):
        (error,) = (await result_of(file, *command.split(), "--force", *options))["errors"]
        assert keys.split()[-1] in error.partition("Undo")[2]
    assert (file.read_text(), live.app.running.config) == (text, running)


@pytest.mark.slow(after=4)
@pytest.mark.parametrize(
    ("keys", "command"),
    [
        ("read_only max_iops", "disk change data --set read_only=true"),
        ("read_only", "disk change data --reset read_only"),
        ("path", "disk detach data"),
        ("luns", f"target disable {TARGET}"),
        ("disabled_addresses", "portal disable 127.0.0.1"),
        ("max_iops", f"target remove {TARGET}"),
        ("read_only", "reload"),
    ],
)
async def test_command_may_force_an_edit_that_it_covers(live, tmp_path, keys, command):
    file = edit(tmp_path, keys)
    await succeeds(*command.split(), "--force", "--config", file)
    assert live.app.running.config.source.text == file.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [f"deny idle --target {TARGET}", f"target change {TARGET} --chap-stdin --force"]
)
async def test_revocation_neither_waits_for_the_edit_nor_forces_it(live, tmp_path, command):
    before = live.app.running.config
    await change(edit(tmp_path, "read_only"), *command.split(), stdin="a-chosen-secret")
    assert live.app.running.config.targets != before.targets
    assert live.app.running.config.disks == before.disks
