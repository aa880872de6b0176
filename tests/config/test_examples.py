"""The example configs are valid, and allow no other machine."""

import pytest

from pyiscsi_target.config.load import load_config, warnings_of
from tests.support.servers.shipped_configs import shipped_config


@pytest.mark.parametrize(
    ("name", "allowed"), [("lab.toml", ["me@localhost"]), ("windows-cluster.toml", [])]
)
def test_example_is_valid_and_allows_no_other_machine(tmp_path, name, allowed):
    path = tmp_path / name
    path.write_text(shipped_config(name))
    config = load_config(path)
    (target,) = config.targets.values()
    assert [*map(str, target.initiators)] == allowed
    assert len(warnings_of(config, path)) == (0 if allowed else 1)
    assert len(config.disks) == 2
