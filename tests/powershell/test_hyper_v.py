"""Save-Lab and Reset-Lab, with a real server and a stand-in for Hyper-V."""

import asyncio
import itertools
import json
import re
import threading
import time

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Portal, Reservations, ReservationType, Session
from tests.powershell.hyper_v import Machine, hyper_v
from tests.powershell.lab import NODES
from tests.powershell.session import running_powershell
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.storage.backups import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

DISKS = ("quorum", "data")
SAVE, RESET = "Save-Lab @lab", "Reset-Lab @lab -Confirm:$false"
CHECKS = {"Get-VM", "Get-VMSnapshot", "disk list", "disk snapshots"}
SAVED_KEY = 1


@pytest.fixture(scope="module")
def powershell():
    with running_powershell() as powershell:
        yield powershell


@pytest.fixture
def config(tmp_path):
    directory = tmp_path / "O'Neil's [lab] $é"
    directory.mkdir()
    return directory / "config.toml"


@pytest.fixture
def server(config):
    disks = {name: {"path": f"{name}.vhdx", "size": "4 MiB"} for name in DISKS}
    with serving(Setup(disks), config.parent) as server:
        yield server


@pytest.fixture
def host(powershell, server, config):
    """Two running nodes, of which the second has a name that looks like a wildcard."""
    with hyper_v(powershell, [Machine("node1"), Machine("node[2]")]) as host:
        powershell.run(
            "$lab = @{ VMName = $names; Checkpoint = 'demo'; Config = $file }",
            names=[machine.name for machine in host.machines],
            file=config,
        )
        yield host


@pytest.fixture
def cluster(server, config):
    return Cluster(Portal(*server.address), config)


class Cluster:
    """What the nodes do with the disks."""

    def __init__(self, portal, config):
        self._portal, self._config = portal, config

    def connect(self):
        return Session.connect(self._portal, TARGET, NODES[0])

    def take_over(self, key):
        """Reserve both disks with this key, and write it to them."""

        async def write(session, lun):
            reservations = Reservations(session, lun)
            await reservations.register_and_ignore(key)
            await reservations.clear(key)
            await reservations.register(key)
            await reservations.reserve(key, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
            await session.write(lun, 0, bytes([key]) * 512, fua=True)

        self._on_each_disk(write)

    def keys(self):
        """Return the keys of the disks' reservations, and those in their data."""

        async def read(session, lun):
            reservation = await Reservations(session, lun).read_reservation()
            return reservation.key, (await session.read(lun, 0, 1))[0]

        return set(itertools.chain(*self._on_each_disk(read)))

    def snapshots(self):
        found = json.loads(run("disk", "snapshots", "--json", "--config", self._config, *DISKS))
        return [snapshot["name"] for disk in DISKS for snapshot in found[disk]]

    def _on_each_disk(self, step):
        async def visit():
            async with self.connect() as session:
                for lun in range(len(DISKS)):
                    await session.ready(lun)
                return [await step(session, lun) for lun in range(len(DISKS))]

        results = asyncio.run(visit())
        while ask(self._config.with_name("state"), "status")["sessions"]:
            time.sleep(0.05)
        return results


@pytest.fixture
def saved(host, cluster, config):
    """A lab that has failed over since it was saved."""
    cluster.take_over(SAVED_KEY)
    run("disk", "snapshot", "--config", config, "demo", *DISKS)
    for machine in host.machines:
        machine.checkpoints.append(("demo", "Saved"))
    cluster.take_over(2)


def changes(host):
    return [step for step in host.steps if step not in CHECKS]


def test_running_lab_is_saved_and_reset_after_a_failover(host, cluster):
    host.starting = threading.Barrier(2)
    host.runs_commands_in_process = True
    cluster.take_over(SAVED_KEY)
    assert not host.run(SAVE).warnings
    each_machine = ["Set-VM", "Suspend-VM", "Save-VM", "Checkpoint-VM"]
    expected = [step for step in each_machine for _ in host.machines]
    assert changes(host) == ["disk snapshot", *expected, "disk snapshot", "Start-VM", "Start-VM"]
    assert [machine.checkpoints for machine in host.machines] == [[("demo", "Saved")]] * 2

    host.machines[0].turn_off()
    cluster.take_over(2)
    assert host.attempt(RESET, failing_step=7).errors
    assert changes(host) == ["Stop-VM", "disk restore"]
    host.runs_commands_in_process = False
    response = host.run(RESET)
    assert all(f'"{name}"' in response.text for name in ("node1", "node[2]", *DISKS))
    restores = ["disk restore", "Restore-VMSnapshot", "Restore-VMSnapshot"]
    assert changes(host) == [*restores, "Start-VM", "Start-VM"]
    assert cluster.keys() == {SAVED_KEY}
    assert not response.warnings


@pytest.mark.exhaustive
def test_machines_that_are_shut_down_stay_off_until_the_reset(host, cluster, config):
    cluster.take_over(SAVED_KEY)
    host.machines = [Machine("node1", "Off"), Machine("node2")]
    host.powershell.run("Push-Location -LiteralPath $directory", directory=config.parent)
    host.run("Save-Lab node1, NODE1 data 1.10")  # one machine, one disk and the default config
    assert host.states == ["Off", "Running"]
    assert [machine.checkpoints for machine in host.machines] == [[("1.10", "Off")], []]
    cluster.take_over(2)
    host.run("Reset-Lab node1 data 1.10 -Confirm:$false; Pop-Location")
    assert host.states == ["Running", "Running"]
    assert cluster.keys() == {SAVED_KEY, 2}


@pytest.mark.exhaustive
def test_failed_save_says_what_to_delete_and_can_then_be_repeated(host, cluster, config):
    host.runs_commands_in_process = True
    host.run(SAVE)
    steps = host.steps
    last_snapshot = len(steps) - steps[::-1].index("disk snapshot") - 1
    for number, step in enumerate(steps):
        run("disk", "delete-snapshot", "--config", config, "demo", *DISKS)
        host.machines = [Machine(machine.name) for machine in host.machines]
        response = host.attempt(SAVE, failing_step=number)
        assert response.errors, step
        assert response.warnings, step
        remedies = [line for line in response.text.splitlines() if line.startswith("    ")]
        remedies = [line for line in remedies if "Remove-VMSnapshot" in line or "delete-" in line]
        if number > last_snapshot:
            assert not remedies
            host.run(RESET)
            continue
        assert len(host.steps) == number + 1, step
        if number == last_snapshot:  # as if it had been killed after one disk
            run("disk", "snapshot", "--config", config, "demo", "data")
        for remedy in remedies:
            host.attempt(remedy)
        assert not cluster.snapshots()
        assert not any(machine.checkpoints for machine in host.machines)
        host.run(SAVE)
        assert host.states == ["Running", "Running"]


@pytest.mark.exhaustive
@pytest.mark.usefixtures("saved")
def test_failed_reset_starts_no_machine_and_is_completed_by_the_next(host, cluster):
    host.runs_commands_in_process = True
    host.run(RESET)
    steps = host.steps
    for number, step in enumerate(steps):
        cluster.take_over(2)
        response = host.attempt(RESET, failing_step=number)
        assert response.errors, step
        (state,) = response.warnings
        if number < steps.index("Start-VM"):
            assert len(host.steps) == number + 1, step
        assert ("Do not start" in state) == (step in ("disk restore", "Restore-VMSnapshot"))
        host.run(RESET)
        assert host.states == ["Running", "Running"]
        assert cluster.keys() == {SAVED_KEY}


@pytest.mark.exhaustive
@pytest.mark.usefixtures("saved")
def test_host_that_is_still_connected_keeps_the_machines_off(host, cluster):
    async def reset_while_connected():
        async with cluster.connect():
            return await asyncio.to_thread(host.attempt, RESET)

    assert asyncio.run(reset_while_connected()).errors
    assert host.states == ["Off", "Off"]
    assert cluster.keys() == {2}


@pytest.mark.exhaustive
@pytest.mark.usefixtures("saved")
def test_reset_handles_paused_and_saved_machines(host, cluster):
    host.machines[0].pause()
    host.machines[1].save()
    host.run(RESET)
    assert host.states == ["Running", "Running"]
    assert cluster.keys() == {SAVED_KEY}


# What is wrong, as a function of the second machine and the config, and a fact in the error.
OBSTACLES_TO_SAVING = {
    "checkpoint": (lambda machine, _: machine.take_checkpoint("Demo"), "node[2]"),
    "snapshot": (lambda _, config: run("disk", "snapshot", config, "demo", "data"), "--dry-run"),
    "state": (lambda machine, _: setattr(machine, "state", "Starting"), "Starting"),
    "no machine": (lambda machine, _: setattr(machine, "name", "node2"), "node[2]"),
    "two machines": (lambda machine, _: setattr(machine, "name", "node1"), "virtual machines"),
}
OBSTACLES_TO_RESETTING = {
    "no checkpoint": (lambda machine, _: machine.checkpoints.clear(), "node[2]"),
    "two checkpoints": (lambda machine, _: machine.take_checkpoint("demo"), "node[2]"),
    "no snapshot": (
        lambda _, config: run("disk", "delete-snapshot", config, "demo", "data"),
        '"data"',
    ),
    "no record": (lambda _, config: config.with_name(".data@demo.vhdx.json").unlink(), "record"),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("obstacle", OBSTACLES_TO_SAVING)
def test_save_is_refused_before_it_changes_a_machine(host, config, obstacle):
    arrange, fact = OBSTACLES_TO_SAVING[obstacle]
    arrange(host.machines[1], config)
    response = host.attempt(SAVE)
    assert fact in response.errors[0]["message"]
    assert changes(host) in ([], ["disk snapshot"])  # the dry run


@pytest.mark.exhaustive
@pytest.mark.usefixtures("saved")
@pytest.mark.parametrize("obstacle", OBSTACLES_TO_RESETTING)
def test_reset_is_refused_before_it_stops_a_machine(host, config, obstacle):
    arrange, fact = OBSTACLES_TO_RESETTING[obstacle]
    arrange(host.machines[1], config)
    assert fact in host.attempt(RESET).errors[0]["message"]
    assert not changes(host)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("saved")
def test_reset_changes_nothing_without_confirmation(host):
    response = host.attempt("Reset-Lab @lab")  # this PowerShell fails instead of asking
    assert "NonInteractive" in response.errors[0]["message"]
    assert not changes(host)


@pytest.mark.exhaustive
def test_missing_program_is_an_error_despite_an_earlier_exit_code(host):
    response = host.attempt(f"$program = 'missing'; $global:LASTEXITCODE = 0; {SAVE}")
    assert response.errors
    assert not changes(host)


@pytest.mark.exhaustive
def test_default_disks_are_those_of_a_snapshot_of_all_disks(host, config):
    host.runs_commands_in_process = True
    run("disk", "add", config, "csv2", "4MiB")
    run("disk", "add", config, "unmapped", "4MiB", "--no-target")
    run("disk", "create", config.with_name("base.vhdx"), "--size", "4MiB")
    with config.open("a") as file:
        file.write(
            '[disks.ram]\npath = "ram:"\nsize = "1 MiB"\n'
            '[disks.base]\npath = "base.vhdx"\nread_only = true\n'
            '[disks.scratch]\npath = "scratch.vhdx"\nsize = "4 MiB"\ndiscard_on_exit = true\n'
        )
    run("reload", config)
    run("disk", "snapshot", "all", "--config", config)
    host.run(SAVE)
    found = json.loads(run("disk", "snapshots", "--json", "--config", config))
    counts = {disk: len(snapshots) for disk, snapshots in found.items()}
    assert counts == {"quorum": 2, "data": 2, "csv2": 2, "unmapped": 2, "base": 0, "scratch": 0}
    assert re.search(r"Restored \d disks from snapshot .*: [\w, ]*csv2", str(host.run(RESET)))


@pytest.mark.exhaustive
def test_only_disks_of_the_same_target_count_as_left_out(host, config):
    host.runs_commands_in_process = True
    run("target", "add", config, "other", "--allow", "127.0.0.1")
    run("disk", "add", config, "foreign", "4MiB", "--target", "other")
    run("disk", "snapshot", config, "demo", "foreign")
    assert "several targets" in host.attempt(SAVE).errors[0]["message"]
    (warning,) = host.run(f"{SAVE} -Disk data").warnings
    assert '"quorum"' in warning
    assert "several targets" in host.attempt(RESET).errors[0]["message"]
    host.run(f"{RESET} -Disk data")
    run("disk", "snapshot", config, "demo", "quorum")
    assert '"quorum"' in host.attempt(f"{RESET} -Disk data").errors[0]["message"]
    assert not changes(host)


@pytest.mark.exhaustive
@pytest.mark.usefixtures("saved")
def test_reset_reports_a_missing_config_and_a_stopped_server(host, server, tmp_path):
    host.powershell.run("Push-Location -LiteralPath $directory", directory=tmp_path)
    response = host.attempt("try { Reset-Lab node1 -Checkpoint demo } finally { Pop-Location }")
    assert "-Config" in response.errors[0]["message"]
    server.process.stop()
    (warning,) = host.run(RESET).warnings
    assert "not running" in warning
