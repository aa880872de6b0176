"""The directory of a service that `service install` registers, on a model of Windows."""

import shlex

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.service import registration
from pyiscsi_target.util.errors import ExpectedError
from pyiscsi_target.windows.sddl import service_sid
from tests.service.fake_windows import NAME, PRIVATE
from tests.service.test_installer import USER, write_config

# What a directory and its files inherit from the root of a new NTFS drive
INHERITED = "D:AI(A;OICIID;FA;;;BA)(A;OICIID;0x1301bf;;;AU)(A;OICIID;0x1200a9;;;BU)"
OPEN = f"O:BA{INHERITED}"
OTHER_SERVICE = service_sid("other")


@pytest.fixture
def config(system, monkeypatch):
    monkeypatch.setattr(registration, "_program_paths", set)
    file = write_config(system.root / "iSCSI 1")
    system.sddl.update({file.parent: OPEN, file: OPEN})
    return file


def plan(system, config):
    return registration.plan_service_install(
        system, NAME, load_config(config), config, firewall=False
    )


def run_icacls(system, config, line):
    """Apply a command to the model. Wine's icacls does nothing."""
    program, name, option, *arguments = shlex.split(line)
    (path,) = [path for path in (config, config.parent) if str(path) == name]
    owner, _, entries = system.sddl[path].partition("D:")
    own = [f"({entry}" for entry in entries.split("(")[1:] if "ID;" not in entry]
    assert program == "icacls"
    if option == "/setowner":
        assert arguments == ["*S-1-5-32-544"]
        system.sddl[path] = f"O:BAD:{entries}"
    elif option == "/reset":
        inherits_access = path != config or "AU" in system.sddl[config.parent]
        system.sddl[path] = owner + (INHERITED if inherits_access else "D:(A;ID;FA;;;BA)")
    else:
        assert (option, arguments.pop(0)) == ("/inheritance:r", "/grant:r")
        sids = [grant[1:].partition(":")[0] for grant in arguments]
        aliases = {"S-1-5-32-544": "BA", "S-1-5-18": "SY"}
        own += [f"(A;OICI;FA;;;{aliases.get(sid, sid)})" for sid in sids]
        system.sddl[path] = f"{owner}D:P{''.join(own)}"
        system.sddl[config] = system.sddl[config].replace(INHERITED, "D:(A;ID;FA;;;BA)")


def test_new_directory_is_restricted_first_and_without_a_warning(system, config):
    planned = plan(system, config)
    assert (system.restricted, planned.warnings) == ([], [])
    planned.steps[0].perform()
    assert (system.restricted, system.services) == ([config.parent], {})


@pytest.mark.parametrize(
    ("has_contents", "directory_sddl", "config_sddl"),
    [
        (True, OPEN, OPEN),
        (True, f"{OPEN}(A;OICI;FA;;;{USER})(A;OICI;0x1301bf;;;{OTHER_SERVICE})", OPEN),
        (True, PRIVATE, f"{PRIVATE}(A;;FA;;;BU)"),
        (True, f"{PRIVATE}(A;OIIO;0x1301bf;;;AU)", OPEN),
        (False, f"O:{USER}{INHERITED}", OPEN),
        (False, OPEN, f"O:{USER}{INHERITED}"),
        (False, OPEN, f"{OPEN}(A;;FA;;;{USER})"),
    ],
    ids=[
        "inherited",
        "explicit",
        "config",
        "only files",
        "owner",
        "config's owner",
        "config's entry",
    ],
)
def test_open_directory_is_rejected_with_commands_that_cure_it(
    system, config, has_contents, directory_sddl, config_sddl
):
    if has_contents:
        config.with_name("data.vhdx").touch()
    system.sddl.update({config.parent: directory_sddl, config: config_sddl})
    services = system.descriptor(config.parent).services.keys()
    with pytest.raises(ExpectedError, match="can be modified") as raised:
        plan(system, config)
    assert (system.restricted, system.services) == ([], {})
    for line in str(raised.value).partition("run: ")[2].split("; "):
        run_icacls(system, config, line)
    assert system.descriptor(config.parent).services.keys() == services
    plan(system, config).perform()
    assert NAME in system.services


def test_directory_that_users_can_replace_is_rejected(system, config):
    system.sddl[system.root] = OPEN
    with pytest.raises(ExpectedError, match="move the config") as raised:
        plan(system, config)
    assert str(raised.value).startswith(f"{system.root} ")


def test_file_that_appears_after_the_plan_stops_the_installation(system, config):
    planned = plan(system, config)
    config.with_name("planted").touch()
    with pytest.raises(ExpectedError, match="changed by another program"):
        planned.perform()
    assert system.services == {}


def test_existing_service_is_updated_with_warnings_and_keeps_its_permissions(system, config):
    system.add_pip_service(NAME, f'"{config}"')
    config.with_name("data.vhdx").touch()
    planned = plan(system, config)
    planned.perform()
    assert ["Authenticated Users" in warning for warning in planned.warnings] == [True, True]
    assert (system.restricted, system.services[NAME].registrations) == ([], 1)
