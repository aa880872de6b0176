"""A subcommand that is imported on demand behaves like any other."""

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import load, main
from pyiscsi_target.cli.common.group import Group


@pytest.fixture
def disk():
    on_demand = {
        "add": "admin.actions.disks.disks:CreateDisk",
        "snapshot": "admin.actions.snapshots.take:TakeSnapshot",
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


def test_sections_are_listed_and_completed_without_importing_a_command():
    sections = {"Commands": {"add": "Create a disk.", "snapshot": "Create a snapshot."}}
    on_demand = dict.fromkeys(sections["Commands"], "no_such_module:command")
    disk = Group("disk", sections=sections, on_demand=on_demand)
    assert "Create a snapshot." in CliRunner().invoke(disk, ["--help"]).output
    context = disk.make_context("disk", [], resilient_parsing=True)
    (item,) = disk.shell_complete(context, "sn")
    assert (item.value, item.help) == ("snapshot", "Create a snapshot.")


def test_summaries_of_the_disk_group_are_those_of_its_commands():
    disk = load("disk")
    visible = {name: command for name, command in disk.commands.items() if not command.hidden}
    assert disk.summaries == {name: command.short_help for name, command in visible.items()}


def test_completion_after_an_unknown_command_does_not_fail():
    context = main.make_context("pyiscsi-target", [], resilient_parsing=True)
    assert main.resolve_command(context, ["version"])[1] is None
