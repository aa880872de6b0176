"""The example configs are valid and cause no warnings."""

import pytest

from pyiscsi_target.config.load import load_config, warnings_of
from tests.support.servers.shipped_configs import shipped_config


@pytest.mark.parametrize("name", ["lab.toml", "windows-cluster.toml"])
def test_example_is_valid_without_warnings(tmp_path, name):
    path = tmp_path / name
    path.write_text(shipped_config(name))
    config = load_config(path)
    assert warnings_of(config, path) == []
    assert len(config.disks) == 2
