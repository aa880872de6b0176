"""The example config is valid and causes no warnings."""

import shutil

from pyiscsi_target.config.load import load_config, warnings_of
from tests.support.servers.server import ROOT


def test_lab_example_is_valid_without_warnings(tmp_path):
    path = tmp_path / "lab.toml"
    shutil.copy(ROOT / "configs/lab.toml", path)
    config = load_config(path)
    assert warnings_of(config, path) == []
    assert len(config.disks) == 2
