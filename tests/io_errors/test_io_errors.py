"""An operation whose file call fails does no harm. `python -m tests.io_errors` runs new seeds."""

import os
import secrets
from collections.abc import Callable, Iterable

import pytest

from tests.io_errors.faults import Fault
from tests.io_errors.lab import new_lab
from tests.io_errors.obstacles import obstacles_for, removing_obstacles
from tests.io_errors.sampling import Sampler, focused_faults
from tests.io_errors.scenarios import REFUSED, SCENARIOS
from tests.io_errors.trials import Trials, Workshop
from tests.privileges.commands import all_commands
from tests.support.servers.server import ROOT
from tests.support.system.capabilities import CHOWN, SETUID

pytestmark = pytest.mark.timeout(3600)

NOT_RUN = {
    "They only read": (
        "check, events, health, help, powershell, status, systemd, trace, disk info, disk list,"
        " disk snapshots, backups list, initiator list, notification list, portal list,"
        " schedule list, settings list, target list"
    ),
    "They only edit the config, as `disk detach` does": (
        "allow, deny, disk change, disk change-disc, disk describe, disk map, disk unmap,"
        " notification add, notification change, notification remove, portal disable,"
        " portal enable, schedule add, schedule add-snapshots, schedule change, schedule remove,"
        " settings change, target add, target change, target disable, target enable,"
        " target remove, target secret"
    ),
    "They use no image, and no backup": (
        "backups accept, fault add, fault clear, fault corrupt, fault drop, fault freeze,"
        " fault list, initiator dismiss, notify, report, schedule cancel, stop, web"
    ),
    "They reach disks only as an initiator": "bench, demo failover, validate",
    "They are for devices and Ceph": "disk accept-device, move",
    "They are for Windows' program files": (
        "install, uninstall, service install, service run, service uninstall"
    ),
}


def test_every_command_has_a_scenario_or_a_reason():
    commands = [scenario.command for scenario in SCENARIOS.values()]
    run = {
        name
        for name in all_commands()
        if any(f"{command} ".startswith(f"{name} ") for command in commands)
    }
    not_run = ", ".join(NOT_RUN.values()).split(", ")
    assert sorted([*run, *not_run]) == sorted(all_commands())


async def assert_no_findings(names: Iterable[str], faults: Callable[[Trials], Iterable[Fault]]):
    findings, tried, failed = [], 0, 0
    async with new_lab(ROOT) as lab:
        workshop = Workshop(lab)
        for name in names:
            trials = await workshop.trials(name)
            for fault in faults(trials):
                if finding := await trials.run(fault):
                    findings.append(str(finding))
                tried += 1
                failed += lab.has_failed
    assert not findings, "\n\n".join(findings)
    # A few calls depend on a timer or on the order of threads, and so do not recur.
    assert failed > 0.8 * tried


async def test_guard_refuses_whichever_of_its_lookups_fails():
    await assert_no_findings(["keep parent of neighbor", "keep snapshot file"], focused_faults)


@pytest.mark.slow
async def test_each_call_site_and_each_decision_about_data_survives_a_failed_call():
    sampler = Sampler(seed=1)

    def faults(trials: Trials) -> Iterable[Fault]:
        return dict.fromkeys([*focused_faults(trials), *sampler.at_new_sites(trials)])

    await assert_no_findings(SCENARIOS, faults)


@pytest.mark.exhaustive
async def test_new_seed_finds_nothing():
    seed = secrets.randbelow(10**8)
    print("Seed", seed)
    sampler = Sampler(seed)
    await assert_no_findings(SCENARIOS, lambda trials: sampler.at_rare_sites(trials, 10))


@pytest.mark.slow
@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("has_server", [False, True])
async def test_private_foreign_and_unrelated_files_stop_no_command(has_server):
    if os.geteuid() == 0:  # root is denied nothing, so the commands run as another user
        CHOWN.require()
        SETUID.require()
    findings = []
    async with new_lab(ROOT) as lab:
        workshop = Workshop(lab)
        for name, scenario in SCENARIOS.items():
            if scenario.has_server == has_server and scenario.changes is not REFUSED:
                trials = await workshop.trials(name)
                with removing_obstacles(lab):
                    if finding := await trials.run_among(*obstacles_for(scenario)):
                        findings.append(str(finding))
    assert not findings, "\n\n".join(findings)
