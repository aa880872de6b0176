"""What a script sees if it repeats a command, or runs two at the same time."""

from contextlib import closing

import pytest

from pyiscsi_target.state.store import StateError, StateStore
from tests.support.frontends.commands import change, error_kind, fails
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.recipients import shared_webhook

DISKS = {"data": {"path": "data.vhdx", "size": 4 * MIB}}
SECOND_RUNS = {
    "jobs": {
        "schedule add nightly backups": "exists",
        "schedule add-snapshots hourly data": "exists",
        "schedule remove nightly": "not_found",
    },
    "others": {
        "disk add old 4MiB": "exists",
        "disk detach old": "not_found",
        "disk delete-image old --confirm old": "not_found",
        "backup backups": None,
        "backups delete {backup}": "not_found",
        "backups forget backups": "not_found",
        "fault add --latency 1ms": None,
        "fault clear 1": "not_found",
        "report --output report.zip": "exists",
    },
}


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("subject", SECOND_RUNS)
async def test_second_run_reports_exists_or_not_found(tmp_path, monkeypatch, subject):
    monkeypatch.chdir(tmp_path)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path):
        for line, kind in SECOND_RUNS[subject].items():
            backup = min(tmp_path.glob("backups/2*"), default=None)
            words = [word.format(backup=backup) for word in line.split()]
            await change("config.toml", *words)
            assert await error_kind("config.toml", *words) == kind, line


async def test_second_run_of_a_notification_command_reports_exists_or_not_found(tmp_path):
    config_of(tmp_path)
    config = tmp_path / "config.toml"
    url = f"http://127.0.0.1:{shared_webhook().port}/hook"
    add = "notification", "add", "hook", "--service", "webhook", "--stdin"
    for kind in (None, "exists"):
        assert await error_kind(config, *add, stdin=url) == kind
    for kind in (None, "not_found"):
        assert await error_kind(config, "notification", "remove", "hook") == kind


async def test_other_conflicts_remain_invalid(tmp_path):
    config_of(tmp_path, disks=DISKS)
    config, folder = tmp_path / "config.toml", tmp_path / "backups"
    await change(config, "schedule", "add", "nightly", folder)
    assert await error_kind(config, "schedule", "add", "other", folder) == "invalid"
    assert await error_kind(config, "backups", "delete", tmp_path) == "invalid"


async def test_parallel_command_is_told_to_wait(tmp_path):
    """With another state directory, the disks would lose their identities."""
    state_dir = config_of(tmp_path, disks=DISKS).server.state_dir
    with closing(StateStore(state_dir)):
        with pytest.raises(StateError, match="wait for the command"):
            StateStore(state_dir)
        for line in ("status", "disk rename data new", "disk new-identity data"):
            message = await fails(*line.split(), "--config", tmp_path / "config.toml", status=1)
            assert "another command" in message
