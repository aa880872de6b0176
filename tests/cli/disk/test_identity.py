"""`disk new-identity`: a copied disk gets a new serial number and WWN."""

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.config.load import load_config
from tests.support.servers.live import MIB, config_of, serving

DISKS = {name: {"path": f"{name}.img", "size": MIB} for name in ("a", "b")}


def new_identity(*arguments):
    return CliRunner().invoke(main, ["disk", "new-identity", *map(str, arguments)])


@pytest.mark.slow
async def test_only_the_specified_disk_gets_a_new_identity(tmp_path):
    config, path = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    assert '"a" has no identity yet' in new_identity("--all", "--config", path).stdout

    async with serving(config, tmp_path) as live:
        before = {name: unit.identity for name, unit in live.app._units.items()}
        refused = new_identity("a", "--config", path)
        assert refused.exit_code == 1
        assert "disconnect the initiators and stop the server" in refused.stderr
    done = new_identity(tmp_path / "a.img", "--config", path)
    assert done.exit_code == 0
    assert f"{before['a'].logical_unit_name} is now naa." in done.stdout
    assert "Initiators will see these as new disks" in done.stdout
    async with serving(config, tmp_path) as live:
        after = {name: unit.identity for name, unit in live.app._units.items()}
    assert after["b"] == before["b"]
    for key in ("naa", "eui64", "serial"):
        assert getattr(after["a"], key) != getattr(before["a"], key)


@pytest.mark.slow
async def test_configured_serial_and_reservations_are_kept(tmp_path):
    disks = {"a": {**DISKS["a"], "serial": "S1"}}
    config, path = config_of(tmp_path, disks=disks), tmp_path / "config.toml"
    async with serving(config, tmp_path) as live:
        peer = await live.log_in()
        key = bytes(8) + (7).to_bytes(8) + bytes(8)
        assert not (
            await peer.command(bytes.fromhex("5f0600000000000018") + b"\0", data=key)
        ).status
    done = new_identity("--all", "--config", path)
    assert '"a" keeps the serial set in the config' in done.stderr
    assert '"a" keeps its reservations' in done.stderr
    async with serving(load_config(path), tmp_path) as live:
        assert live.app._units["a"].identity.serial == "S1"


@pytest.mark.parametrize("arguments", [[], ["a", "--all"], ["c"]])
def test_invalid_arguments_are_a_usage_error(tmp_path, arguments):
    config_of(tmp_path, disks=DISKS)
    assert new_identity(*arguments, "--config", tmp_path / "config.toml").exit_code == 2
