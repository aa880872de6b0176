"""The failovers of several disks are listed and discarded by time, not by disk."""

import pytest

from pyiscsi_target.admin.monitoring import recorder
from pyiscsi_target.admin.monitoring.history import files
from tests.support.servers.live import MIB, config_of, serving

OLD, NEW = (f"iqn.2026-11.lab.example:node{number}" for number in (1, 2))


def failover_record(disk, time_s):
    steps = [[time_s - 1, "disconnected", OLD], [time_s, "preempted", NEW]]
    return ["failover", [disk, OLD, NEW, steps]]


@pytest.mark.parametrize(
    ("limit", "listed"), [(3, ["logs", "data", "quorum"]), (2, ["data", "quorum"])]
)
async def test_newest_failovers_are_kept_and_listed_last(tmp_path, monkeypatch, limit, listed):
    monkeypatch.setattr(recorder, "FAILOVERS_MAX", limit)
    times_s = {"quorum": 3000.0, "logs": 1000.0, "data": 2000.0}
    config = config_of(tmp_path, disks={name: {"path": "ram:", "size": MIB} for name in times_s})
    config.server.state_dir.mkdir()
    records = [failover_record(disk, time_s) for disk, time_s in times_s.items()]
    files.write_records(config.server.state_dir / recorder.EVENTS_FILE, records)
    async with serving(config, tmp_path) as live:
        assert [failover["disk"] for failover in live.app.status.report()["failovers"]] == listed
