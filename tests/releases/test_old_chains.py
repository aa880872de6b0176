"""The first version with backups can neither harm VHDX chains nor fail without an alert."""

import os
import subprocess
import sys

import pytest

from tests.releases.sources import source_of
from tests.support.storage.backups import Lab

pytestmark = pytest.mark.slow


def old_backup(lab, *options):
    source = source_of("c9a2225")
    command = [sys.executable, "-P", "-m", "pyiscsi_target", "backup", lab.config, lab.destination]
    done = subprocess.run(
        [*command, *options],
        env={**os.environ, "PYTHONPATH": str(source)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    return done.stderr


def test_its_retention_does_not_delete_the_base_of_a_chain(tmp_path):
    lab = Lab(tmp_path)
    for _ in range(2):
        lab.back_up("--format", "vhdx")
    backups = lab.backups()
    old_backup(lab, "--keep", "2")
    assert lab.backups() == backups
    assert lab.restored() == lab.disks


def test_its_command_is_refused_by_the_current_server_with_an_alert(tmp_path):
    lab = Lab(tmp_path)
    with lab.serving():
        assert "upgrade" in old_backup(lab)
        assert "upgrade" in lab.alerts()[0]
