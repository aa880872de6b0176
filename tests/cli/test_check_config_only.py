"""`check --config-only`, for CI jobs that have no access to the disks."""

from click.testing import CliRunner

from pyiscsi_target.cli import main

CONFIG = '[disks.a]\npath = "/srv/missing/a.vhdx"\n'


def test_config_only_ignores_missing_disks(tmp_path):
    config = tmp_path / "config.toml"
    config.write_text(CONFIG)
    run = CliRunner().invoke
    assert run(main, ["check", str(config)]).exit_code == 1
    assert run(main, ["check", str(config), "--config-only"]).exit_code == 0
    config.write_text(CONFIG + "sise = 1\n")
    assert run(main, ["check", str(config), "--config-only"]).exit_code == 2
