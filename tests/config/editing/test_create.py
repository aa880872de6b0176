"""The mode and the owner of a new config."""

import os
import stat
import sys

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.support.system.capabilities import CHOWN, needs

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")

OWNER = 4321


def run_with(umask, *arguments):
    previous = os.umask(umask)
    try:
        done = CliRunner().invoke(main, [str(argument) for argument in arguments])
    finally:
        assert os.umask(previous) == umask
    assert done.exit_code == 0, done.output


@pytest.mark.parametrize(
    ("umask", "mode"), [(0o077, 0o600), (0o027, 0o640), (0o022, 0o644), (0, 0o644)]
)
def test_umask_applies_to_a_new_config_and_an_edit_keeps_the_mode(tmp_path, umask, mode):
    config = tmp_path / "lab.toml"
    run_with(umask, "init", config, "--allow", "192.0.2.1")
    assert stat.S_IMODE(config.stat().st_mode) == mode
    run_with(0o077 - umask, "allow", config, "192.0.2.2")
    assert stat.S_IMODE(config.stat().st_mode) == mode


@needs(CHOWN)
@pytest.mark.parametrize(
    ("umask", "sudo_user", "owner"), [(0o077, 1000, OWNER), (0o077, OWNER, 0), (0o022, 1000, 0)]
)
def test_private_config_of_root_belongs_to_the_account_that_owns_its_directory(
    tmp_path, monkeypatch, umask, sudo_user, owner
):
    monkeypatch.setenv("SUDO_UID", str(sudo_user))
    os.chown(tmp_path, OWNER, OWNER)
    run_with(umask, "init", tmp_path / "lab.toml", "--allow", "192.0.2.1", "--chap")
    assert [file.stat().st_uid for file in tmp_path.glob("lab.*")] == [owner] * 3
