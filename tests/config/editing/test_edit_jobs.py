"""Snapshot jobs follow the disks of a config, however their tables are written."""

import tomllib

import pytest

from pyiscsi_target.config.editing.edit_jobs import replace_disk_in_jobs, set_job_disks
from pyiscsi_target.config.editing.toml_layout import dump_toml, parse_toml

LAYOUTS = [
    '[snapshot_jobs.auto]\ndisks = ["a", "b"]\nkeep = 2\n',
    '[snapshot_jobs]\nauto = { disks = ["a", "b"], keep = 2 }\n',
    '[snapshot_jobs]\nauto.disks = ["a", "b"]\nauto.keep = 2\n',
    'snapshot_jobs.auto = { disks = ["a", "b"], keep = 2 }\n',
]


@pytest.mark.parametrize("text", LAYOUTS)
def test_job_is_removed_with_its_last_disk(text):
    document = parse_toml(text)
    replace_disk_in_jobs(document, "a", None)
    assert tomllib.loads(dump_toml(document))["snapshot_jobs"]["auto"]["disks"] == ["b"]
    replace_disk_in_jobs(document, "b", None)
    assert tomllib.loads(dump_toml(document)) == {}


@pytest.mark.parametrize("text", LAYOUTS)
def test_target_replaces_the_disks(text):
    set_job_disks(document := parse_toml(text), "auto", (), "iqn.2026-11.example:sql")
    job = tomllib.loads(dump_toml(document))["snapshot_jobs"]["auto"]
    assert job == {"target": "iqn.2026-11.example:sql", "keep": 2}
