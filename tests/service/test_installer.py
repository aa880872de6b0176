"""`install` and `uninstall` on a model of Windows. tests/windows runs them under Wine."""

import errno
import os
import shutil
import socket
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control import ControlError, NotRunning, OtherVersion
from pyiscsi_target.cli import install as install_command
from pyiscsi_target.cli import main
from pyiscsi_target.config.load import ConfigError, load_config
from pyiscsi_target.service import installer
from pyiscsi_target.service.program import LAUNCHER, PYTHON, Package
from pyiscsi_target.service.registration import plan_service_uninstall
from pyiscsi_target.service.search_path import with_directory, without_directory
from pyiscsi_target.util.errors import ExpectedError, UsageError
from pyiscsi_target.windows.service_command import State
from tests.service.fake_windows import NAME, PATH, PRIVATE, Service

USER = "S-1-5-21-1-2-3-1001"
USERS_CAN_WRITE = f"{PRIVATE}(A;CI;DCLC;;;BU)"
RULE, PUBLIC_RULE = f"{NAME}-iSCSI-In", f"{NAME}-iSCSI-Public-In"


def files_in(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def write_config(directory):
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "lab.toml").write_text('[server]\nportals = ["127.0.0.1:0"]\nstate_dir = "s"\n')
    return directory / "lab.toml"


@pytest.fixture
def free_ports(monkeypatch):
    monkeypatch.setattr(installer, "bind", lambda endpoint: socket.socket())


@pytest.mark.usefixtures("free_ports")
def test_a_first_installation_serves_an_empty_config_on_the_network(system):
    (system.package("1.0.0").root / "my-disk.vhdx").touch()
    before = files_in(system.root)
    installation = system.plan("1.0.0", portals=(), web=None)
    assert files_in(system.root) == before

    installation.plan.perform()
    assert load_config(system.config).server.web_https
    assert system.restricted == [system.config.parent]
    assert system.rules == {
        RULE: ([3260, 9860], "domain,private"),
        PUBLIC_RULE: ([3260], "public LAN"),
    }
    assert system.path == f"{PATH}{system.program.root};"
    assert system.services[NAME].running == system.launched_version() == system.app == "1.0.0"
    assert not any(system.program.root.rglob("*.vhdx"))
    assert system.plan("1.0.0").plan.steps == []


def test_an_installation_without_space_for_the_setup_link_says_how_to_get_one(system, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(install_command, "windows", lambda: system)
    monkeypatch.setattr(Package, "running", lambda version: system.package("1.0.0"))
    monkeypatch.setattr(install_command, "running_url", lambda *arguments: "https://lab:9860/")
    monkeypatch.setattr(install_command, "new_setup_link", fail)
    result = CliRunner().invoke(main, ["install", "--portal=127.0.0.1:0", "--web=127.0.0.1:0"])
    assert result.exit_code == 0, result.output
    assert "No space left on device" in result.output
    assert "run: pyiscsi-target web --setup" in result.output


@pytest.mark.slow
def test_an_upgrade_keeps_the_settings_and_removes_the_old_version(system):
    system.install("1.0.0")
    data = files_in(system.program_data)
    assert system.install("1.0.1.dev3+gabc").previous_version == "1.0.0"
    system.install("1.0.1")
    assert system.services[NAME].running == system.launched_version() == system.app == "1.0.1"
    assert (system.program.module / "PyIscsiTarget.psd1").read_text() == "1.0.1"
    assert (system.program.examples / "hyper-v/Save-Lab.ps1").read_text() == "1.0.1"
    assert system.services[NAME].registrations == 1
    assert system.versions() == ["1.0.1"]
    assert files_in(system.program_data) == data


@pytest.mark.slow
@pytest.mark.usefixtures("free_ports")
def test_an_upgrade_adds_a_firewall_rule_only_on_request(system):
    system.install("1.0.0", portals=("10.0.0.1:3261",), web="127.0.0.1:9860", firewall=False)
    system.install("1.0.1")
    assert system.rules == {}
    system.install("1.0.1", firewall=True)
    assert system.rules[RULE][0] == system.rules[PUBLIC_RULE][0] == [3261]
    system.uninstall()
    assert system.rules == {}


@pytest.mark.slow
@pytest.mark.usefixtures("free_ports")
def test_an_upgrade_prints_the_command_that_adds_the_rule_for_public_networks(system):
    system.install("1.0.0", portals=("0.0.0.0:3260",))
    assert system.install("1.0.1").plan.notes == []
    del system.rules[PUBLIC_RULE]  # as earlier releases have left it
    (note,) = system.install("1.0.2").plan.notes
    assert note.endswith(f"install --name {NAME} --firewall")
    assert [*system.rules] == [RULE]
    system.rules[RULE] = ([3260], "any")
    assert system.install("1.0.3").plan.notes == []


def test_adopting_a_service_does_not_open_its_web_ui(system):
    config = write_config(system.root / "lab")
    config.write_text(f'{config.read_text()}web = "0.0.0.0:9860"\n')
    system.add_pip_service(NAME, config)
    system.rules[RULE] = ([3260], "any")
    system.install("1.0.0")
    assert system.rules == {RULE: ([3260], "any")}


def test_a_denied_service_logon_names_the_missing_right(system, monkeypatch):
    def deny(name):
        error = OSError(errno.EINVAL, "The service did not start due to a logon failure")
        vars(error)["winerror"] = 1069
        raise error

    monkeypatch.setattr(system, "request_start", deny)
    with pytest.raises(ExpectedError, match=r"Log on as a service.*NT SERVICE.ALL SERVICES"):
        system.install("1.0.0")


def test_the_module_is_autoloaded_only_on_request_until_that_is_undone(system):
    manifest = system.program.autoload / "IscsiTarget.psd1"
    system.install("1.0.0")
    assert not manifest.parent.exists()
    system.install("1.0.0", autoload_module=True)
    system.install("1.0.1")
    assert manifest.read_text() == "1.0.1"
    assert system.plan("1.0.1").plan.steps == []
    system.install("1.0.1", autoload_module=False)
    assert not manifest.parent.exists()
    system.install("1.0.1", autoload_module=True)
    system.uninstall()
    assert not manifest.parent.exists()


def test_another_module_named_like_microsofts_is_neither_replaced_nor_removed(system):
    other = system.program.autoload / "1.0" / "IscsiTarget.psd1"
    other.parent.mkdir(parents=True)
    other.touch()
    with pytest.raises(ExpectedError, match="another module"):
        system.plan("1.0.0", autoload_module=True)
    system.install("1.0.0", autoload_module=False)
    system.uninstall()
    assert other.exists()


@pytest.mark.parametrize(
    ("fault", "reason", "starts"),
    [
        ("check", "blocked", 1),
        ("start", "broken 2", 3),
        ("hang", "within", 3),
        ("crash", "did not start", 3),
        ("disk", "data", 3),
    ],
)
def test_a_failed_upgrade_leaves_the_old_version_running(system, fault, reason, starts):
    system.install("1.0.0")
    program, command = files_in(system.program.root), system.services[NAME].command
    system.faults["2.0.0"] = fault
    with pytest.raises(ExpectedError, match=reason):
        system.install("2.0.0")
    service = system.services[NAME]
    assert (service.running, service.command, service.starts) == ("1.0.0", command, starts)
    assert files_in(system.program.root) == program


@pytest.mark.slow
@pytest.mark.timeout(10)
def test_a_service_that_hangs_while_starting_can_be_upgraded_and_removed(system):
    system.install("1.0.0")
    system.services[NAME].state = State.START_PENDING
    system.install("2.0.0")
    assert system.services[NAME].running == "2.0.0"
    system.services[NAME].state = State.START_PENDING
    system.uninstall()
    assert system.services == {}


def test_a_failed_rollback_is_reported_and_completed_by_the_next_installation(system):
    system.install("1.0.0")
    system.faults = {"1.0.0": "start", "2.0.0": "start"}
    with pytest.raises(ExpectedError, match=r"broken 2.*broken 1"):
        system.install("2.0.0")
    system.install("2.0.1")
    assert system.services[NAME].running == "2.0.1"


@pytest.mark.usefixtures("free_ports")
def test_a_first_installation_that_cannot_start_leaves_only_the_data_directory(system):
    system.faults["1.0.0"] = "start"
    with pytest.raises(ExpectedError, match="broken"):
        system.install("1.0.0", portals=())
    assert (system.services, system.rules, system.path) == ({}, {}, PATH)
    assert not system.program.root.exists()
    assert system.config.exists()


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("is_disabled", [False, True])
def test_a_stopped_service_is_upgraded_but_not_started(system, is_disabled):
    system.install("1.0.0")
    system.request_stop(NAME)
    system.services[NAME].is_disabled = is_disabled
    assert not system.install("2.0.0").will_run
    assert system.services[NAME].state == State.STOPPED
    system.request_start(NAME)
    assert system.services[NAME].running == "2.0.0"


@pytest.mark.slow
def test_a_service_that_was_disabled_while_running_is_not_stopped(system):
    system.install("1.0.0")
    system.services[NAME].is_disabled = True
    system.install("2.0.0")
    assert system.services[NAME].running == "1.0.0"


def test_an_older_version_needs_permission(system):
    system.install("1.10.0")
    for older in ("1.9.0", "1.10.0.dev7+g123"):
        with pytest.raises(ExpectedError, match="--allow-downgrade"):
            system.plan(older)
    system.install("1.9.0", allow_downgrade=True)
    assert system.services[NAME].running == "1.9.0"


def test_the_same_version_repairs_a_damaged_copy(system):
    system.install("1.0.0")
    (system.program.versions / "1.0.0" / LAUNCHER).write_text("damaged")
    system.install("1.0.0")
    assert system.versions() == ["1.0.0-2"]
    assert system.services[NAME].starts == 2


def test_nothing_is_planned_for_an_invalid_config_or_a_stop_that_loses_data(system):
    system.install("1.0.0")
    system.harmful = ["The image was deleted."]
    for change in (lambda: system.plan("2.0.0"), system.uninstall):
        with pytest.raises(ExpectedError, match="image was deleted"):
            change()
    system.config.write_text("[broken")
    with pytest.raises(ConfigError):
        system.plan("2.0.0")
    system.uninstall()
    assert system.services == {}


@pytest.mark.parametrize("error", [ControlError, NotRunning, OtherVersion])
def test_running_service_that_gives_no_status_is_not_stopped(system, error):
    system.install("1.0.0")
    system.status_error = error("the cause")
    remove_service = partial(plan_service_uninstall, system, NAME)
    for change in (partial(system.plan, "2.0.0"), system.uninstall, remove_service):
        with pytest.raises(ExpectedError, match=r"the cause.*Stop-Service"):
            change()
    system.request_stop(NAME)
    system.uninstall()
    assert system.services == {}


def test_a_full_disk_fails_before_the_service_is_stopped(system, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left")

    system.install("1.0.0")
    monkeypatch.setattr(os, "fsync", no_space)
    with pytest.raises(ExpectedError, match="No space left"):
        system.install("2.0.0")
    assert (system.versions(), system.services[NAME].starts) == (["1.0.0"], 1)
    usage = shutil.disk_usage(system.root)._replace(free=1 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    with pytest.raises(ExpectedError, match="1 MiB"):
        system.plan("2.0.0")


def test_a_version_in_use_stays_complete_until_a_later_installation(system, monkeypatch):
    system.install("1.0.0")
    old, unlink = system.program.versions / "1.0.0", os.unlink
    before = files_in(old)

    def unlink_unless_running(path):
        if Path(path) == old / PYTHON:
            raise PermissionError(errno.EACCES, "in use")
        unlink(path)

    monkeypatch.setattr(os, "unlink", unlink_unless_running)
    system.install("2.0.0")
    assert files_in(old) == before
    monkeypatch.setattr(os, "unlink", unlink)
    system.install("2.0.0")
    assert system.versions() == ["2.0.0"]


def test_a_port_in_use_is_reported_with_microsofts_target(system):
    system.services["WinTarget"] = Service("svchost.exe", State.RUNNING)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        portal = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(ExpectedError, match=rf"{portal}.*WinTarget.*--portal"):
            system.plan("1.0.0", portals=(portal,))


def test_options_must_not_contradict_an_existing_installation(system):
    system.install("1.0.0")
    system.plan("1.0.0", portals=("127.0.0.1:0",), web="off", data_dir=system.config.parent)
    with pytest.raises(UsageError, match=r"config\.toml"):
        system.plan("1.0.0", portals=("127.0.0.1:3261",))
    for options in ({"data_dir": system.root / "D"}, {"name": "two", "config": system.config}):
        with pytest.raises(ExpectedError, match="already serves"):
            system.plan("1.0.0", **options)
    system.services["Spooler"] = Service("spoolsv.exe")
    with pytest.raises(ExpectedError, match="spoolsv"):
        system.plan("1.0.0", name="Spooler")


# Services of earlier releases


def test_a_released_service_is_adopted_with_its_name_and_config(system):
    config = write_config(system.root / "iSCSI")
    system.add_pip_service("lab", config)
    old = system.program.root / "Scripts"
    system.path = f"C:\\Windows;{old}"
    system.faults["1.0.0"] = "start"
    with pytest.raises(ExpectedError, match="broken"):
        system.install("1.0.0")
    assert system.services["lab"].running == "0.1.9"

    installation = system.install("1.0.1")
    assert (installation.service.config, installation.previous_version) == (config, "0.1.9")
    assert {name: one.running for name, one in system.services.items()} == {"lab": "1.0.1"}
    assert system.path == f"C:\\Windows;{system.program.root};{old}"
    assert any(str(old / LAUNCHER) in warning for warning in installation.plan.warnings)
    assert not any(system.program_data.iterdir())


def test_only_the_chosen_service_is_adopted_and_all_adopted_ones_are_upgraded(system):
    for name in ("a", "b", "c"):
        system.add_pip_service(name, write_config(system.root / name))
    with pytest.raises(ExpectedError, match="--name"):
        system.plan("1.0.0")
    system.install("1.0.0", name="a")
    system.install("1.0.0", data_dir=system.root / "b")
    system.install("2.0.0")
    assert [one.running for one in system.services.values()] == ["2.0.0", "2.0.0", "0.1.9"]
    system.uninstall()
    assert [*system.services] == ["c"]
    assert os.listdir(system.program.root) == ["Scripts"]


# The data directory


@pytest.mark.parametrize(
    ("contents", "name", "sddl"),
    [
        ([], ".", f"O:{USER}D:(A;;FA;;;BA)"),
        (["config.toml"], ".", USERS_CAN_WRITE),
        (["data.vhdx"], ".", USERS_CAN_WRITE),
        (["config.toml"], "config.toml", f"O:{USER}D:(A;;FA;;;BA)"),
        ([], "..", f"{PRIVATE}(A;;0x1301bf;;;AU)"),
    ],
)
def test_a_data_directory_that_users_control_is_rejected(system, contents, name, sddl):
    directory = system.config.parent
    directory.mkdir()
    for file in contents:
        (directory / file).touch()
    system.sddl[path := (directory / name).resolve()] = sddl
    with pytest.raises(ExpectedError, match="--data-dir") as raised:
        system.plan("1.0.0")
    assert str(raised.value).startswith(f"{path} ")


@pytest.mark.parametrize("inner", ["", "below"])
@pytest.mark.parametrize("target", ["Downloads", "missing"])
def test_a_link_is_not_followed_to_the_data_directory(system, inner, target):
    system.config.parent.symlink_to(system.root / target)
    with pytest.raises(ExpectedError, match="is a link"):
        system.plan("1.0.0", data_dir=system.config.parent / inner)


def test_a_config_that_appears_after_the_plan_is_not_adopted(system):
    plan = system.plan("1.0.0").plan
    write_config(system.config.parent)
    with pytest.raises(ExpectedError, match="--data-dir"):
        plan.perform()
    assert system.services == {}


def test_an_empty_directory_of_an_administrator_is_restricted(system):
    (directory := system.root / "iSCSI").mkdir()
    system.sddl[directory] = USERS_CAN_WRITE
    system.install("1.0.0", data_dir=directory)
    assert system.restricted == [directory]


def test_open_directory_that_holds_only_the_config_is_restricted(system):
    config = write_config(system.root / "iSCSI")
    system.sddl[config.parent] = USERS_CAN_WRITE
    warnings = system.install("1.0.0", config=config).plan.warnings
    assert not [warning for warning in warnings if "Users" in warning]
    assert system.restricted == [config.parent]


def test_open_directory_with_other_files_is_rejected(system):
    config = write_config(system.root / "iSCSI")
    config.with_name("data.vhdx").touch()
    system.sddl[config.parent] = USERS_CAN_WRITE
    with pytest.raises(ExpectedError, match="icacls"):
        system.install("1.0.0", config=config)
    assert (system.restricted, system.services) == ([], {})


def test_the_program_directory_is_checked_and_holds_no_data(system):
    for program in (system.program.root, system.package("1.0.0").root):
        with pytest.raises(ExpectedError, match="outside"):
            system.plan("1.0.0", data_dir=program / "data")
    package = replace(system.package("1.0.0"), root=system.program.root)
    with pytest.raises(ExpectedError, match="elsewhere"):
        installer.Installation(system, package, installer.Request())
    system.program.root.mkdir()
    system.sddl[system.program.root] = USERS_CAN_WRITE
    with pytest.raises(ExpectedError, match="Users"):
        system.plan("1.0.0")


# Uninstalling


def test_uninstalling_removes_only_what_was_installed(system):
    system.install("1.0.0")
    copy = system.program.versions / "1.0.0"
    kept = [system.program.root / "a.vhdx", copy / "python/b.vhdx", system.program.module / "c.ps1"]
    for file in kept:
        file.touch()
    data = files_in(system.program_data)
    system.uninstall()
    assert (system.services, system.rules, system.path, system.app) == ({}, {}, PATH, None)
    assert {path for path in system.program.root.rglob("*") if path.is_file()} == {*kept}
    assert files_in(system.program_data) == data
    with pytest.raises(ExpectedError, match="not installed"):
        system.uninstall()

    assert system.install("1.0.0").service.config == system.config
    assert files_in(system.program_data) == data


# Interruptions


class Killed(BaseException):
    """Raised by every change from then on, so that no handler can clean up."""


def interrupted(system, monkeypatch, command, error, point):
    """Run `command` and raise `error` at its change number `point`. Return False if it has none."""
    changes = 0

    def on_change():
        nonlocal changes
        changes += 1
        if changes == point or (changes > point and error is Killed):
            raise error

    def after_change(function):
        return lambda *arguments: (on_change(), function(*arguments))[1]

    with monkeypatch.context() as patch:
        patch.setattr(system, "on_change", on_change)
        for name in ("fsync", "replace", "unlink"):
            patch.setattr(os, name, after_change(getattr(os, name)))
        try:
            command()
        except error:
            return True
        except ExpectedError as reported:
            if not isinstance(reported.__cause__, error):
                raise
            return True
    return False


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize(
    ("first", "error", "second"),
    [
        ("upgrade", Killed, "broken"),
        *(
            (first, error, second)
            for first in ("install", "upgrade", "uninstall")
            for error in (Killed, KeyboardInterrupt)
            for second in ("install", "uninstall")
        ),
    ],
)
def test_any_command_recovers_from_an_interruption_at_any_point(
    system, monkeypatch, first, error, second
):
    for point in range(1, 200):
        system = type(system)(system.root.with_name(str(point)), faults={"3.0.0": "start"})
        if first != "install":
            system.install("1.0.0")
        command = system.uninstall if first == "uninstall" else system.plan("2.0.0").plan.perform
        if not interrupted(system, monkeypatch, command, error, point):
            break
        if (first, error) == ("upgrade", KeyboardInterrupt):
            assert system.services[NAME].running, point
        if second == "broken":
            with pytest.raises(ExpectedError, match="running again"):
                system.install("3.0.0")
            assert system.services[NAME].running in ("1.0.0", "2.0.0"), point
        elif second == "install":
            if not system.install("2.0.0").will_run:
                assert first == "uninstall", point  # it has deliberately stopped the service
                system.request_start(NAME)
            assert system.services[NAME].running == system.launched_version() == "2.0.0", point
            assert system.services[NAME].registrations, point
            assert len(system.versions()) == 1, point
            assert system.plan("2.0.0").plan.steps == [], point
        else:
            if system.services or system.program.root.exists():
                system.uninstall()
            assert (system.services, system.path, system.app) == ({}, PATH, None), point
            assert not system.program.root.exists(), point
    assert 10 < point < 199


# PATH


@pytest.mark.slow(after=4)
@pytest.mark.parametrize("value", ["", "A", "A;", r"%X%\bin;;B", "A;" * 3000])
def test_path_gains_one_entry_and_is_restored_exactly(value):
    directory = Path(r"C:\Program Files\x")
    extended = with_directory(value, directory, str)
    assert extended.startswith(value)
    assert extended.split(";").count(str(directory)) == 1
    assert without_directory(extended, directory, str) == value


@pytest.mark.parametrize("entry", ["c:\\program files\\X\\", r'"C:\Program Files\x"', r"%P%\x"])
def test_another_spelling_on_path_is_not_duplicated(entry):
    def expand(text):
        return text.replace("%P%", r"C:\Program Files")

    assert with_directory(f"A;{entry}", Path(r"C:\Program Files\x"), expand) == f"A;{entry}"
    assert without_directory(f"A;{entry}", Path(r"C:\Program Files\x"), expand) == "A"
