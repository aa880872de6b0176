"""The access of the Windows service to its files, with the emulated ACLs of `like_windows`."""

import gzip
import json
import re
import socket
import sys
import zipfile
from dataclasses import replace
from types import SimpleNamespace

import pytest

from pyiscsi_target.admin.hosting.grants import plan as grants
from pyiscsi_target.backup.manifest import DISKS, STATE
from pyiscsi_target.config.load import load_config
from pyiscsi_target.windows.sddl import REPLACE, Access, Descriptor, service_sid
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers import server as test_server
from tests.support.servers.like_windows_security import (
    DRIVE,
    MACHINE,
    can,
    sddl_of,
    security,
    set_dacl,
)
from tests.support.servers.server import ROOT, Setup, serving
from tests.windows.shell import commands

PROGRAM = "tests.support.servers.like_windows"
SERVICE, OTHER_USER = service_sid("iscsi"), "S-1-5-21-1-2-3-1002"
READ, MODIFY = Access.READ_AND_EXECUTE, Access.MODIFY
MODE_700 = "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;OW)"  # from Python's `mkdir(0o700)`


class Machine:
    """A config whose service can modify its directory, and an administrator's shell."""

    def __init__(self, directory, run):
        self.directory, self.run = directory, run
        self.home = directory / "iscsi"
        self.home.mkdir()
        try:
            set_dacl(self.home, f"D:(A;OICI;{MODIFY:#x};;;{SERVICE})")
        except OSError as error:
            pytest.skip(f"the temporary directory has no extended attributes: {error}")
        (self.home / "state").mkdir()
        (self.home / "a.img").write_bytes(bytes(1 << 20))
        self.setup = Setup({"a": {"path": "a.img"}})
        self.config = self.setup.write(self.home)
        self.open_shell(elevated=True)

    def open_shell(self, *, elevated, **others):
        machine = {"elevated": elevated, "services": {"iscsi": str(self.config)}, **others}
        (self.directory / "machine.json").write_text(json.dumps(machine))

    def json(self, *words, status=0):
        """Run a command with --json, and return its result."""
        output = self.run(*map(str, words), "--json", status=status)
        return json.JSONDecoder().raw_decode(output, output.index("{\n"))[0]

    def create(self, image, *options, status=0):
        words = ("disk", "attach", image, "--size", "1MiB", "--config", self.config)
        return self.json(*words, *options, status=status)

    def set_key(self, line):
        """Add a key to [server], as the service itself could."""
        self.config.write_text(self.config.read_text().replace("[server]", f"[server]\n{line}"))

    def append(self, text):
        self.config.write_text(f"{self.config.read_text()}\n{text}\n")


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """One process for all commands. It finds the current test's machine through a link."""
    link = tmp_path_factory.mktemp("shell") / "machine"
    environment = {MACHINE: f"{link}/machine.json", "PYTHONPATH": str(ROOT)}
    system = link.with_name("Windows")
    (system / "System32").mkdir(parents=True)
    python = SimpleNamespace(
        command=[sys.executable, "-m", PROGRAM, "-m", "tests.windows.commands"],
        environment={**environment, "SYSTEMROOT": str(system)},
        path=str,
    )
    with commands(python) as run:
        yield SimpleNamespace(run=run, link=link, system=system)


@pytest.fixture
def machine(shell, tmp_path, monkeypatch):
    shell.link.unlink(missing_ok=True)
    shell.link.symlink_to(tmp_path)
    monkeypatch.setenv(MACHINE, str(tmp_path / "machine.json"))
    monkeypatch.setattr(test_server, "PROGRAM", PROGRAM)
    monkeypatch.setattr("pyiscsi_target.admin.control.channel._has_unix_sockets", lambda: False)
    return Machine(tmp_path, shell.run)


@pytest.fixture
def as_windows(monkeypatch):
    """Let the planning functions run in this process, with the emulated ACLs."""

    def descriptor_of(path):
        return Descriptor.parse(sddl_of(path)) if path.exists() else None

    monkeypatch.setattr(grants, "descriptor_of", descriptor_of)


def granted(result):
    return {one["path"]: one["access"] for one in result.get("grants", ())}


def tree(directory):
    return [directory, *directory.rglob("*")]


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--create"]])
def test_new_directory_is_previewed_created_and_granted(machine, tmp_path, options):
    directory = tmp_path / "iSCSIVirtualDisks"
    preview = machine.create(directory / "q.vhdx", *options, "--dry-run")
    assert preview["grants"] == [{"service": "iscsi", "path": str(directory), "access": "modify"}]
    assert any(str(directory) in line and "iscsi" in line for line in preview["messages"])
    assert not directory.exists()

    assert machine.create(directory / "q.vhdx", *options)["grants"] == preview["grants"]
    assert can(SERVICE, MODIFY, directory)
    assert not can(OTHER_USER, Access.READ_DATA, directory)
    assert not granted(machine.create(directory / "r.vhdx"))
    assert not granted(machine.create(machine.home / "new" / "s.vhdx"))


def test_system_directory_is_rejected_even_through_a_link(machine, shell, tmp_path):
    (tmp_path / "junction").symlink_to(shell.system)
    before = machine.config.read_text(), sddl_of(shell.system / "System32")
    for directory in (shell.system.parent, shell.system / "new", tmp_path / "junction/System32"):
        (error,) = machine.create(directory / "q.vhdx", status=1)["errors"]
        assert str(directory.resolve()) in error
    assert (machine.config.read_text(), sddl_of(shell.system / "System32")) == before
    assert not (shell.system / "new").exists()


@pytest.mark.slow
def test_command_without_elevation_grants_nothing_and_changes_nothing(machine, tmp_path):
    machine.open_shell(elevated=False)
    before = machine.config.read_text()
    (error,) = machine.create(tmp_path / "disks" / "q.vhdx", status=1)["errors"]
    assert str(tmp_path / "disks") in error
    assert "administrator" in error
    assert machine.config.read_text() == before
    assert not (tmp_path / "disks").exists()

    (tmp_path / "open").mkdir()
    set_dacl(tmp_path / "open", f"D:(A;OICI;{MODIFY:#x};;;AU)")
    assert not granted(machine.create(tmp_path / "open" / "q.vhdx"))


def test_moved_image_that_kept_its_acl_is_granted(machine):
    image = machine.home / "moved.img"
    image.write_bytes(bytes(1 << 20))
    set_dacl(image, "D:P(A;;FA;;;BA)")
    result = machine.json("disk", "attach", image, "--config", machine.config)
    assert granted(result) == {str(image): "modify"}
    assert can(SERVICE, MODIFY, image)


@pytest.mark.slow
def test_commands_grant_nothing_that_only_the_config_names(machine, tmp_path):
    scripts = tmp_path / "scripts"
    scripts.mkdir()
    machine.set_key(f'disk_folders = ["{scripts}"]')
    machine.append(f'[backup_jobs.x]\ndestination = "{scripts}"')
    before = sddl_of(scripts)
    assert not granted(machine.json("target", "add", machine.config, "second"))
    added = machine.json("disk", "add", machine.config, "b", "1MiB", "--no-target")
    assert not granted(added)
    inner = scripts / "backups"
    result = machine.json("schedule", "add", machine.config, "nightly", inner)
    assert granted(result) == {str(inner): "modify"}
    assert sddl_of(scripts) == before

    options = ("--no-target", "--directory", scripts)
    result = machine.json("disk", "add", machine.config, "c", "1MiB", *options)
    assert granted(result) == {str(scripts): "modify"}


@pytest.mark.slow
def test_unrelated_command_warns_of_a_pending_path_instead_of_granting_it(machine, tmp_path):
    scripts = tmp_path / "scripts"
    scripts.mkdir()
    with serving(machine.setup, machine.home):
        machine.set_key(f'disk_folders = ["{scripts}"]')
        result = machine.json("target", "add", machine.config, "second")
    (warning,) = [one for one in result["warnings"] if str(scripts) in one]
    assert "service install" in warning
    assert SERVICE not in sddl_of(scripts)


@pytest.mark.slow
def test_link_that_the_service_could_have_made_is_not_followed(machine, tmp_path):
    (scripts := tmp_path / "scripts").mkdir()
    (link := machine.home / "disks").symlink_to(scripts)
    (error,) = machine.create(link / "q.vhdx", "--create", status=1)["errors"]
    assert str(scripts) in error
    link.rename(machine.home / "config.secrets")
    machine.json("target", "add", machine.config, "second", status=1)
    assert SERVICE not in sddl_of(scripts)
    assert not any(scripts.iterdir())

    (machine.home / "config.secrets").rename(tmp_path / "own")  # an administrator's link
    assert granted(machine.create(tmp_path / "own/q.vhdx")) == {str(scripts): "modify"}


@pytest.mark.slow
@pytest.mark.parametrize("content", ["tool.exe", "WindowsPowerShell/profile.ps1"])
def test_reload_never_grants_a_directory_of_programs_or_profiles(machine, tmp_path, content):
    file = tmp_path / "documents" / content
    file.parent.mkdir(parents=True)
    file.touch()
    with serving(machine.setup, machine.home):
        machine.set_key(f'disk_folders = ["{tmp_path}/documents", "{file.parent}"]')
        assert "dedicated directory" in machine.run("reload", str(machine.config), status=1)
    assert SERVICE not in sddl_of(file)


@pytest.mark.usefixtures("as_windows")
def test_upgrade_only_repairs_what_the_service_was_granted(machine, tmp_path):
    (scripts := tmp_path / "scripts").mkdir()
    (private := machine.home / "state/web").mkdir()
    set_dacl(private, MODE_700)
    machine.set_key(f'disk_folders = ["{scripts}"]')
    config, warnings = load_config(machine.config), list[str]()
    (repair,) = grants.for_upgrade("iscsi", config, machine.config, warnings.append)
    assert (repair.path, repair.private) == (private.parent, (private,))
    assert [str(scripts) in one for one in warnings] == [True]
    assert scripts in [one.path for one in grants.for_install("iscsi", config, machine.config)]


@pytest.mark.slow
def test_disk_in_a_drives_root_is_granted_without_the_rest_of_the_drive(machine, tmp_path):
    root, image = tmp_path / "drive-e", tmp_path / "drive-e/quorum.vhdx"
    (root / "private").mkdir(parents=True)
    (root / "other.vhdx").touch()
    assert granted(machine.create(image, "--create")) == {str(root): "create", str(image): "modify"}
    assert can(SERVICE, Access.CREATE, root)
    assert not any(can(SERVICE, one, root) for one in REPLACE)
    assert SERVICE not in sddl_of(root / "private") + sddl_of(root / "other.vhdx")

    # An administrator's offline commands replace the image with a new file.
    for command in (["snapshot"], ["restore", "--alone"]):
        machine.json("disk", *command, "monday", "quorum", "--config", machine.config)
        assert all(can(SERVICE, MODIFY, file) for file in root.glob("quorum*"))
    machine.json("schedule", "add", machine.config, "nightly", root, status=1)
    assert not can(SERVICE, Access.DELETE, root)


@pytest.mark.parametrize("entry", ["Program Files", "SETUP.EXE"])
def test_root_with_programs_is_rejected(machine, tmp_path, entry):
    (root := tmp_path / "drive-e").mkdir()
    (root / entry).touch()
    (error,) = machine.create(root / "quorum.vhdx", "--create", status=1)["errors"]
    assert "programs" in error
    assert SERVICE not in sddl_of(root)
    assert [one.name for one in root.iterdir()] == [entry]


def test_module_is_warned_if_microsofts_target_starts_at_boot(machine):
    machine.config.write_text(machine.config.read_text().replace(":0", ":3260"))
    assert machine.json("powershell")["warnings"] == []
    machine.open_shell(elevated=True, automatic=["WinTarget"])
    (warning,) = machine.json("powershell")["warnings"]
    assert "Set-Service WinTarget -StartupType Disabled" in warning
    machine.config.write_text(machine.config.read_text().replace(":3260", ":3261"))
    assert machine.json("powershell")["warnings"] == []


@pytest.mark.slow
def test_alert_for_microsofts_target_ends_when_it_is_disabled(machine):
    def kinds():
        return [one["kind"] for one in machine.json("status", machine.config)["problems"]]

    # The server waits for this address, so nothing listens on the port.
    setup = replace(machine.setup, portals=["127.0.0.1:0", "192.0.2.1:3260"])
    machine.open_shell(elevated=True, automatic=["WinTarget"])
    with serving(setup, machine.home):
        assert "port_contested" in kinds()
        machine.open_shell(elevated=True)
        assert "port_contested" not in kinds()


def test_edit_keeps_the_acl_of_the_config(machine):
    set_dacl(machine.config, f"D:P(A;;FA;;;BA)(A;;{MODIFY:#x};;;{SERVICE})")
    machine.json("target", "add", machine.config, "second")
    assert can(SERVICE, MODIFY, machine.config)
    assert not can(OTHER_USER, Access.READ_DATA, machine.config)


@pytest.mark.slow
def test_service_but_no_user_can_use_an_administrators_backup_and_restore(machine):
    destination = machine.home / "backups"
    machine.json("backup", machine.config, destination)
    machine.json("restore", destination, machine.home, "--force", "--yes")
    for path in (*tree(destination), *tree(machine.home / DISKS), *tree(machine.home / STATE)):
        assert can(SERVICE, MODIFY, path), path
        assert not can(OTHER_USER, Access.READ_DATA, path), path


@pytest.mark.slow
def test_service_can_only_read_a_backup_outside_its_directories(machine, tmp_path):
    (tmp_path / "existing").mkdir()
    for destination in (tmp_path / "existing", tmp_path / "new"):
        backup = machine.json("backup", machine.config, destination)["backup"]
        assert can(SERVICE, READ, destination)
        for path in tree(destination / backup):
            assert can(SERVICE, READ, path), path
            assert not can(SERVICE, Access.WRITE_DATA, path), path
            assert not can(OTHER_USER, Access.READ_DATA, path), path


@pytest.mark.slow
def test_a_backup_through_a_junction_of_the_service_grants_nothing(machine, tmp_path):
    (private := tmp_path / "elsewhere/private").mkdir(parents=True)
    set_dacl(private, MODE_700)
    (machine.home / "junction").symlink_to(private.parent)
    machine.json("backup", machine.config, machine.home / "junction/private")
    assert not can(SERVICE, Access.READ_DATA, private)


@pytest.mark.slow
def test_new_job_is_granted_its_destination_and_the_backups_of_older_versions(machine, tmp_path):
    destination, elsewhere = tmp_path / "backups", tmp_path / "elsewhere"
    machine.json("backup", machine.config, destination)
    elsewhere.mkdir()
    for path in (elsewhere, *tree(destination)):
        if path.is_dir():
            set_dacl(path, MODE_700)
    backup = tree(destination)
    (destination / "junction").symlink_to(elsewhere)
    result = machine.json("schedule", "add", machine.config, "nightly", destination)
    assert granted(result) == {str(destination): "modify"}
    assert all(can(SERVICE, MODIFY, path) for path in backup)
    assert not can(SERVICE, Access.READ_DATA, elsewhere)


@pytest.mark.slow
def test_reload_grants_what_a_manual_edit_has_added(machine, tmp_path):
    disks, parents, secret = tmp_path / "disks", tmp_path / "parents", tmp_path / "secret"
    parents.mkdir()
    secret.write_text("a-secret-of-16-b")
    machine.json("disk", "create", parents / "base.vhdx", "--size", "4MiB")
    with serving(machine.setup, machine.home):
        machine.append(f'chap = {{ user = "node", secret_file = "{secret}" }}')
        machine.append(f'[disks.b]\npath = "{disks}/b.vhdx"')
        machine.append(f'differencing_of = "{parents}/base.vhdx"')
        expected = {str(disks): "modify", str(parents): "read", str(secret): "read"}
        assert granted(machine.json("reload", machine.config, "--dry-run")) == expected
        assert not disks.exists()
        assert granted(machine.json("reload", machine.config)) == expected
        assert not granted(machine.json("reload", machine.config))
    assert can(SERVICE, MODIFY, disks / "b.vhdx")
    assert SERVICE in sddl_of(secret)
    assert not can(SERVICE, Access.WRITE_DATA, parents)


@pytest.mark.slow
def test_grants_are_reverted_if_the_server_rejects_the_change(machine, tmp_path):
    existing, new = tmp_path / "existing", tmp_path / "new" / "disks"
    existing.mkdir()
    before = sddl_of(existing)
    with serving(machine.setup, machine.home), socket.create_server(("127.0.0.1", 0)) as taken:
        text = machine.config.read_text()
        machine.config.write_text(text.replace(":0", f":{taken.getsockname()[1]}"))
        machine.create(existing / "q.vhdx", status=1)
        machine.append(f'[disks.b]\npath = "{new}/b.vhdx"\nsize = "4 MiB"')
        machine.run("reload", str(machine.config), status=1)
    assert sddl_of(existing) == before
    assert not new.parent.exists()


@pytest.mark.slow
def test_report_has_the_services_log_state_and_permissions_but_no_links(machine, tmp_path):
    (machine.home / "config.log.1").write_text("event=older url=https://server/#setup=SETUP\n")
    (machine.home / "config.log").write_bytes(b"event=newer \xff url=http://server/#token=TOKEN\n")
    machine.json("report", machine.config, "--output", tmp_path / "report.zip")
    with zipfile.ZipFile(tmp_path / "report.zip") as bundle:
        log = bundle.read("log.txt").decode()
        (service,) = json.loads(bundle.read("service.json"))["services"]
        assert f"{machine.home}: {sddl_of(machine.home)}" in bundle.read("permissions.txt").decode()
    assert [line.split()[0] for line in log.splitlines()] == ["event=older", "event=newer"]
    assert "SETUP" not in log
    assert "TOKEN" not in log
    assert (service["name"], service["state"]) == ("iscsi", "stopped")
    assert service["serves_this_config"]


@pytest.mark.slow
def test_advice_has_no_posix_commands(machine):
    (machine.home / "disk.img").write_bytes(gzip.compress(bytes(512)))
    (error,) = machine.create(machine.home / "disk.img", status=1)["errors"]
    assert "7z x" in error  # not "gzip -dc >", which corrupts the image in Windows PowerShell
    (machine.home / "notify.ps1").touch()
    text = machine.config.read_text()
    machine.config.write_text(text.replace("web = false", 'on_problem = ["./notify.ps1", "|"]'))
    output = machine.run("check", str(machine.config))
    assert "powershell" in output
    assert not re.search(r'chmod|"sh"', output)
    assert "Start-Service" in machine.run("status", str(machine.config), status=1)


@pytest.mark.slow
async def test_web_ui_grants_nothing_and_names_the_command(tmp_path, monkeypatch):
    home, disks = tmp_path / "iscsi", tmp_path / "disks"
    home.mkdir()
    disks.mkdir()
    monkeypatch.setattr(grants, "sys", SimpleNamespace(**{**vars(sys), "platform": "win32"}))
    monkeypatch.setattr(grants, "security", security(), raising=False)  # it is even elevated
    monkeypatch.setattr(grants, "services_of", lambda file: ["iscsi"])
    monkeypatch.setattr(grants, "descriptor_of", lambda path: Descriptor.parse(DRIVE))
    async with serving_web_api(home) as api:
        with api.config.open("a") as file:
            file.write(f'\n[disks.b]\npath = "{disks}/b.vhdx"\nsize = "4 MiB"\n')
        error = await api.refused("reload")
    assert str(disks) in error
    assert error.endswith(f"pyiscsi-target reload {api.config}")
    assert SERVICE not in sddl_of(disks)
