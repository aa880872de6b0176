"""A backup that a process may not read, such as another user's, is not damaged."""

import json
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from tests.support.servers.server import ROOT
from tests.support.storage.backups import content, run
from tests.support.system.capabilities import DAC_OVERRIDE
from tests.support.system.process import tool
from tests.windows.shell import commands

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def unprivileged():
    """Run commands in a process to which permissions apply, even if its user is root."""
    capabilities = "--bounding-set=-dac_override,-dac_read_search"
    prefix = [tool("setpriv"), capabilities] if DAC_OVERRIDE.is_available else []
    python = SimpleNamespace(
        command=[*prefix, sys.executable], environment={"PYTHONPATH": str(ROOT)}, path=str
    )
    with commands(python) as run_one:
        yield lambda *words, status=0: run_one(*map(str, words), status=status)


@contextmanager
def denied(path):
    mode = path.stat().st_mode
    path.chmod(0)
    try:
        yield
    finally:
        path.chmod(mode)


def back_up_change(lab, seed):
    lab.disks["a"][:5000] = content(seed)[:5000]
    (lab.directory / "a.img").write_bytes(lab.disks["a"])
    lab.back_up("--format", "vhdx")


@pytest.mark.parametrize("part", [".", "config.disks", "config.disks/a.vhdx.sums"])
def test_denied_backup_is_unreadable_and_no_damage_is_recorded(lab, unprivileged, part):
    for seed in (3, 4):
        back_up_change(lab, seed)
    base, _ = lab.backups()
    with denied(base / part):
        (report,) = json.loads(unprivileged("backups", "list", lab.destination, "--json"))[
            "destinations"
        ]
        assert [one["status"] for one in report["backups"]] == ["ok", "unreadable"]
        output = unprivileged("backups", "verify", lab.destination, "--json", status=1)
        assert not json.JSONDecoder().raw_decode(output)[0].get("damaged")
        unprivileged("backup", lab.config, lab.destination, "--check-every", 0)
    assert {one["status"] for one in lab.listed()} == {"ok"}


@pytest.mark.parametrize("part", [".", "config.disks"])
def test_keep_does_not_remove_the_base_of_a_denied_backup(lab, unprivileged, part):
    for seed in (3, 4):
        back_up_change(lab, seed)
    base, child = lab.backups()
    with denied(child / part):
        for _ in range(2):
            unprivileged("backup", lab.config, lab.destination, "--keep", 1)
    assert lab.backups()[:-1] == [base, child]
    run("backups", "verify", lab.destination)
    assert lab.restored(source=child) == lab.disks
