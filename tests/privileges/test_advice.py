"""What a root command reports when running as the service's user makes a difference."""

import os
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

import pyiscsi_target
from pyiscsi_target.linux.debian_service import CONFIG
from tests.privileges.sandbox import HOME, PRIVATE, SERVICE, in_sandbox, wait_until
from tests.privileges.test_arguments import PERSON, add_user, make_lab, owners
from tests.support.system.capabilities import FUSE, needs
from tests.support.system.process import tool

pytestmark = pytest.mark.slow

DISKS = Path("/srv/iscsi")
SFTP_SERVER = "/usr/lib/openssh/sftp-server"


def follow(output):
    [command] = (line.partition("run: sudo ")[2] for line in output.splitlines() if "run: " in line)
    subprocess.run(["sh", "-ec", command], check=True)


@contextmanager
def sshfs(point, *options):
    """Mount a new directory over a socket pair, so that no SSH server is needed."""
    remote = point.with_suffix(".remote")
    for directory in (point, remote):
        directory.mkdir()
    servers_end, clients_end = socket.socketpair()
    client = [tool("sshfs"), "-f", "-o", ",".join(["passive", *options]), f":{remote}", point]
    with servers_end, clients_end:
        processes = [
            subprocess.Popen([SFTP_SERVER], stdin=servers_end, stdout=servers_end),
            subprocess.Popen(client, stdin=clients_end, stdout=clients_end),
        ]
    try:
        wait_until(point.is_mount)
        yield
    finally:
        for process in processes:
            process.terminate()
            process.wait()


@pytest.fixture
def _sshfs_tools():
    """Look for the tools outside the sandbox, in which a test cannot be skipped."""
    tool("sshfs")
    tool(SFTP_SERVER)


@pytest.mark.exhaustive
@needs(FUSE)
@pytest.mark.usefixtures("_sshfs_tools")
@in_sandbox
def test_an_sshfs_mount_needs_the_options_that_the_errors_name(sandbox):
    with sandbox.service():
        sandbox.run("disk add data 1MiB --no-target")
    with sshfs(Path("/mnt/default")):
        for line in ("backup ", "schedule add job ", "settings change --set backup_folder="):
            assert "option allow_other" in sandbox.run(f"{line}/mnt/default/a", status=1).output
        sandbox.run("report --output /mnt/default/report.zip")
    with sshfs(Path("/mnt/shared"), "allow_other"):
        sandbox.run("backup /mnt/shared/a")
    with sshfs(Path("/mnt/checked"), "allow_other", "default_permissions"):
        assert f"uid={SERVICE}" in sandbox.run("schedule add job /mnt/checked/a", status=1).output


@pytest.mark.exhaustive
@in_sandbox
def test_a_command_warns_exactly_if_an_image_will_change_its_owner(sandbox):
    add_user("person", PERSON, "/bin/bash")
    with sandbox.service():
        sandbox.run(f"disk add data 1MiB --no-target --directory {DISKS}")
    own = Path("/srv/person")
    own.mkdir()
    os.chown(own, PERSON, PERSON)

    def changes_owner(line, image, new_file=None):
        os.chown(image, PERSON, PERSON)
        new_file = new_file or image
        output = sandbox.run(line).output
        is_changed = new_file.stat().st_uid != PERSON
        assert output.startswith(f'warning: {image} belongs to user "person"') == is_changed, line
        if is_changed:
            follow(output)
            assert new_file.stat().st_uid == PERSON
        return is_changed

    image, raw = DISKS / "a.vhdx", DISKS / "a.img"
    for file in (image, raw):
        sandbox.run(f"disk create {file} --size 1MiB")
    assert "warning" not in sandbox.run(f"disk snapshot first {image}").output
    assert changes_owner(f"disk delete-snapshot first {image}", image)
    assert "warning" in sandbox.run(f"disk snapshot second {image} --dry-run").output
    assert changes_owner(f"disk snapshot second {image}", image)
    assert changes_owner(f"disk restore second {image}", image)
    assert not changes_owner(f"disk delete-snapshot second {image}", image)
    assert not changes_owner(f"disk compact {image}", image)
    assert changes_owner(f"disk create {image} --size 1MiB --force", image)
    assert changes_owner(f"disk snapshot first {raw}", raw, DISKS / "a@first.img")
    for directory, expected in ((DISKS, True), (PRIVATE, True), (Path("/tmp"), True), (own, False)):
        target = directory / "copy.img"
        target.touch()
        assert changes_owner(f"disk convert data {target} --force", target) == expected


@in_sandbox
def test_parent_of_a_child_that_only_root_can_read_is_not_overwritten(sandbox):
    with sandbox.service():
        pass
    sandbox.run("disk create base.vhdx --size 1MiB")
    sandbox.run("disk create child.vhdx --parent base.vhdx")
    before, line = (PRIVATE / "base.vhdx").read_bytes(), "disk create base.vhdx --size 2MiB --force"
    refusal = sandbox.run(line, status=1).output
    assert "child.vhdx" in refusal
    line += f" {refusal.partition('with: ')[2]}"
    assert "is the parent of" in sandbox.run(line, status=1).output
    assert (PRIVATE / "base.vhdx").read_bytes() == before
    (PRIVATE / "child.vhdx").unlink()
    sandbox.run("disk create unrelated.vhdx --size 1MiB")
    sandbox.run(line)


@pytest.mark.exhaustive
@in_sandbox
def test_advice_for_a_path_that_root_would_open_is_to_specify_it(sandbox):
    with sandbox.service():
        sandbox.run(f"disk add data 1MiB --no-target --directory {DISKS}")
    sandbox.run("disk create base.vhdx --size 1MiB")
    sandbox.run("disk create base_1.avhdx --parent base.vhdx")
    sandbox.run(f"disk create {DISKS}/child.vhdx --parent base.vhdx")
    for line in (f"disk convert base_1.avhdx {DISKS}/a.vhdx", f"disk info {DISKS}/child.vhdx"):
        option = sandbox.run(line, status=1).output.partition("add: ")[2]
        assert option == f"--parent-folder {PRIVATE}\n"
        sandbox.run(f"{line} {option}")
    os.chown(DISKS / "data.vhdx", 0, 0)
    follow(sandbox.run("disk info data", status=1).output)  # the server needs this one too
    (PRIVATE / "backups").mkdir()
    sandbox.run("backup backups")
    output = sandbox.run("backups list").output
    assert f"backups list {PRIVATE}/backups" in output
    assert "setfacl" not in output

    add_user("person", PERSON, "/bin/bash")
    Path("/srv/lab").mkdir()
    make_lab(sandbox, "/srv/lab", PERSON)
    unit = sandbox.run("systemd /srv/lab/config.toml").output
    Path("/etc/systemd/system/lab.service").write_text(unit)
    sandbox.run("disk create /srv/lab/a.img --size 1MiB --force")
    os.chown("/srv/lab/a.img", 0, 0)
    assert 'runs as user "person"' in sandbox.run("check /srv/lab/config.toml", status=1).output


@in_sandbox
def test_the_config_can_be_specified_through_a_private_directory(sandbox):
    (PRIVATE / "link.toml").symlink_to(CONFIG)
    (PRIVATE / "lab").symlink_to(HOME)
    Path("/srv/link.toml").symlink_to(CONFIG)
    relative = os.path.relpath(CONFIG, PRIVATE)
    with sandbox.service():
        for config in ("link.toml", "lab/config.toml", "/srv/link.toml", f"--config={relative}"):
            sandbox.run(f"health {config}")
        sandbox.run("health", PYISCSI_TARGET_CONFIG=relative)
        sandbox.run("disk add data 1MiB --no-target --config link.toml")
        (PRIVATE / "link.toml").rename(PRIVATE / "config.toml")
        sandbox.run("disk snapshot first")
    assert (HOME / "disks/data@first.vhdx").exists()
    sandbox.run("init lab/second.toml --empty")
    assert (HOME / "second.toml").stat().st_uid == SERVICE


@pytest.mark.exhaustive
@in_sandbox
def test_a_path_that_the_command_cannot_follow_is_a_clear_error(sandbox):
    sandbox.run(f"disk add data 1MiB --no-target --directory {DISKS}")
    sandbox.run("disk create own.vhdx --size 1MiB")
    image, directory = DISKS / "own.vhdx", DISKS / "private"
    image.symlink_to(PRIVATE / "own.vhdx")
    directory.symlink_to(PRIVATE)
    for line, link in (
        (f"disk info {image}", image),
        (f"disk attach {image} --no-target", image),
        (f"disk snapshot first {directory}/own.vhdx", directory),
        (f"backup {directory}", directory),
    ):
        assert sandbox.run(line, status=1).output.startswith(f"{link} is a link that user"), line
    error = sandbox.run(f"disk convert own.vhdx/a {DISKS}/a.img", status=1).output
    assert error == "own.vhdx/a: Not a directory\n"
    error = sandbox.run(f"serve ../..{DISKS}/a.img", status=1).output
    assert error.endswith(f"so specify {DISKS} instead\n"), error


@pytest.mark.exhaustive
@in_sandbox
def test_a_copy_of_the_program_that_only_root_can_read_is_named_as_the_cause(sandbox):
    copy = PRIVATE / "pyiscsi_target"
    shutil.copytree(Path(pyiscsi_target.__file__).parent, copy)
    sandbox.run("disk add data 1MiB --no-target")
    line = [sys.executable, "-m", copy.name, "check"]
    done = subprocess.run(line, cwd=PRIVATE, capture_output=True, text=True)
    assert f"cannot read {copy}; use the same installation" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.exhaustive
@in_sandbox
def test_a_copy_that_only_root_can_read_imports_its_commands_in_advance(sandbox):
    copy = PRIVATE / "pyiscsi_target"
    shutil.copytree(Path(pyiscsi_target.__file__).parent, copy)
    sandbox.run("disk add data 1MiB --no-target")
    line = [sys.executable, "-m", copy.name]
    variables = {"_PYISCSI_TARGET_COMPLETE": "bash_complete", "COMP_CWORD": "2"}
    variables["COMP_WORDS"] = "pyiscsi-target disk snapshot"
    options = {"cwd": PRIVATE, "capture_output": True, "text": True}
    done = subprocess.run(line, env={**os.environ, **variables}, **options)
    assert done.stdout.split() == ["plain,snapshot", "plain,snapshots"], done.stderr
    for command in ("target add lab", "allow 192.0.2.1", "disk snapshots", "target list"):
        done = subprocess.run([*line, *command.split(), "--json"], **options)
        assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("is_running", [False, True])
@in_sandbox
def test_all_disks_are_captured_and_restored_with_reservations(sandbox, is_running):
    def snapshot_and_restore():
        sandbox.run("disk snapshot all")
        output = sandbox.run("disk restore all one two --with-reservations --force").output
        assert "Restored the reservations of 2 disks" in output

    with sandbox.service():
        sandbox.run("disk add one 1MiB --no-target")
        sandbox.run(f"disk add two 1MiB --no-target --directory {DISKS}")
        if is_running:
            snapshot_and_restore()
    if not is_running:
        snapshot_and_restore()
    assert owners(HOME) == owners(DISKS) == {SERVICE}
