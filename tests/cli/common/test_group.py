"""A subcommand that is imported on demand behaves like any other."""

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli.common.group import Group


@pytest.fixture
def disk():
    on_demand = {
        "add": "admin.actions.disks.disks:CreateDisk",
        "snapshot": "admin.actions.disks.snapshots:TakeSnapshot",
    }
    return Group("disk", on_demand=on_demand)


def test_only_the_command_that_runs_is_built_and_its_help_is_complete(disk):
    result = CliRunner().invoke(disk, ["add", "--help"])
    assert "Related commands:" in result.output
    assert list(disk.loaded) == ["add"]


def test_commands_that_were_never_used_are_listed_and_completed(disk):
    assert "snapshot" in CliRunner().invoke(disk, ["--help"]).output
    context = disk.make_context("disk", [], resilient_parsing=True)
    assert [item.value for item in disk.shell_complete(context, "sn")] == ["snapshot"]
