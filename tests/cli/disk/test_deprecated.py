"""Commands of `disk` under their old names."""

from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.config.load import load_config

CONFIG = """
[targets."iqn.2026-11.example.test:disks"]
initiators = ["*"]
"""


def test_import_attaches_and_reports_its_new_name(tmp_path):
    config, image = tmp_path / "config.toml", tmp_path / "data.vhdx"
    config.write_text(CONFIG)
    run = CliRunner().invoke
    assert run(main, ["disk", "create", str(image), "--size", "8M"]).exit_code == 0
    options = ["--config", str(config), "--name", "mine", "--lun", "7"]
    result = run(main, ["disk", "import", str(image), *options])
    assert result.exit_code == 0
    assert "`disk import` has been renamed to `disk attach`" in result.output
    (target,) = load_config(config).targets.values()
    assert target.luns == {7: "mine"}
    assert "import" not in run(main, ["disk", "--help"]).output
