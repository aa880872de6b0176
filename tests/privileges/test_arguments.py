"""Which user a root command runs as, and what root does for the paths in its arguments."""

import json
import os
import re
import shutil
import socket
import sys
import tempfile
import zipfile
from pathlib import Path

import click
import pytest

from pyiscsi_target import cli
from pyiscsi_target.admin.hosting.grants import root as root_grants
from pyiscsi_target.cli.as_root.decision import drop_privileges
from pyiscsi_target.cli.as_root.named_paths import named_paths
from pyiscsi_target.cli.common.options import ImagePath
from pyiscsi_target.linux.debian_service import CONFIG, NAME, services
from pyiscsi_target.privileges import channel
from pyiscsi_target.privileges.channel import Declined, ask_root
from pyiscsi_target.windows.sddl import Access
from tests.privileges.commands import all_commands
from tests.privileges.sandbox import HOME, PRIVATE, SERVICE, exit_status, fork, in_sandbox

PERSON = 4700


def owners(directory):
    return {path.lstat().st_uid for path in (directory, *directory.rglob("*"))}


def instead_of(line, function, directory=PRIVATE):
    """Call a function in the process that would run a command line. Returns its exit status."""

    def run():
        drop_privileges(cli.load, line.split(), services())
        function()

    return exit_status(fork(run, streams=(0, 1, 2), directory=directory))


def add_user(name, number, shell):
    with open("/etc/passwd", "a") as file:
        file.write(f"{name}:x:{number}:{number}::/:{shell}\n")


def make_lab(sandbox, directory, owner):
    sandbox.run(f"init {directory}/config.toml --disk {directory}/a.img=1MiB --allow 127.0.0.1")
    for path in (Path(directory), *Path(directory).rglob("*")):
        os.chown(path, owner, owner)


@pytest.mark.slow
@in_sandbox
def test_the_unit_decides_which_user_runs_a_command(sandbox):
    add_user("person", PERSON, "/bin/bash")
    for name, owner in (("by-root", PERSON), ("by-unit", PERSON), ("open", 0)):
        Path("/srv", name).mkdir()
        make_lab(sandbox, f"/srv/{name}", owner)
    Path("/srv/open").chmod(0o777)
    unit = sandbox.run("systemd /srv/by-unit/config.toml").output
    Path("/etc/systemd/system/lab.service").write_text(unit)
    os.chown("/srv/by-unit/config.toml", 0, 0)
    sandbox.run("disk add data 1MiB --no-target --directory /srv/iscsi")
    sandbox.run("disk create own.vhdx --size 1MiB")
    Path("/tmp/config.toml").symlink_to("/srv/by-root/config.toml")
    os.lchown("/tmp/config.toml", SERVICE, SERVICE)

    def user_of(line, directory=PRIVATE):
        users = [0, SERVICE, PERSON]
        return users[instead_of(line, lambda: sys.exit(users.index(os.getuid())), directory)]

    for line in ("status", f"status --config={CONFIG}", "-- disk info data", "validate", "bench"):
        assert user_of(line) == SERVICE, line
    for line in (f"serve {CONFIG}", "serve /srv/iscsi/a.img", "disk create /srv/iscsi/b.img"):
        assert user_of(line) == SERVICE, line
    for line in ("disk create b.vhdx --parent data", "restore /srv/iscsi", f"init {HOME}/b.toml"):
        assert user_of(line) == SERVICE, line
    for line in (
        "serve",
        "disk info own.vhdx",
        "disk create b.img",
        "validate iscsi://localhost/t",
        "bench iscsi://localhost/t",
    ):
        assert user_of(line) == 0, line
    for line in ("status /srv/open/config.toml", "backups verify /mnt", "disk info rbd:a/b"):
        assert user_of(line) == 0, line
    assert user_of("status", "/srv/by-root") == 0
    assert user_of("disk attach /srv/iscsi/data.vhdx", "/srv/by-root") == 0
    assert user_of("status /srv/by-root/config.toml", "/srv/iscsi") == 0
    assert user_of("status", "/srv/by-unit") == PERSON
    assert user_of("status", "/tmp") == user_of("serve", "/srv/iscsi") == SERVICE

    completion = {"_PYISCSI_TARGET_COMPLETE": "bash_complete", "COMP_CWORD": "3"}
    completion["COMP_WORDS"] = f"{NAME} disk info d"
    assert sandbox.run("", **completion).output.split() == ["plain,data"]
    os.environ.update(completion)
    assert user_of("") == SERVICE


@pytest.mark.exhaustive
@in_sandbox
def test_backups_in_a_directory_that_only_root_can_use_stay_roots(sandbox):
    destination = PRIVATE / "backups"
    destination.mkdir(0o700)
    with sandbox.service():
        sandbox.run("disk add data 4MiB --no-target")
        for _ in range(3):
            sandbox.run("backup backups --format vhdx --keep 2")
        older, newer = sorted(destination.glob("2*"))
        sandbox.run(f"backups verify {newer}")
        sandbox.run(f"backups restore {newer} data --force")
        kept = newer.rename(destination / "kept")
        assert "kept" in sandbox.run(f"backups delete {older}", status=1).output  # it builds on it
        kept.rename(newer)
        sandbox.run(f"backups delete {older}")
    sandbox.run("backup backups")
    report = json.loads(sandbox.run(f"backups list {CONFIG} backups --json").output)
    assert len(report["destinations"][0]["backups"]) == 2
    sandbox.run("backups verify backups")
    assert f"backups list {destination}" in sandbox.run("backups list").output
    assert owners(destination) == {0}
    assert not [*destination.rglob(".pyiscsi*")]

    assert "will belong to the service" in sandbox.run("backup /srv/new --dry-run").output
    assert "belongs to the service" in sandbox.run("backup /srv/new").output
    assert owners(Path("/srv/new")) == owners(HOME) == {SERVICE}
    sandbox.run("restore /srv/new copy --yes")
    assert owners(PRIVATE / "copy") == {0}
    sandbox.run("check copy/config.toml")


@pytest.mark.slow
@in_sandbox
def test_files_in_arguments_can_be_where_only_root_has_access(sandbox):
    sandbox.run("disk create source.vhdx --size 4MiB")
    sandbox.run("disk snapshot old source.vhdx")
    (PRIVATE / "pyproject.toml").write_text("[project]")
    with sandbox.service():
        sandbox.run("target add lab --allow 127.0.0.1")
        sandbox.run("target secret --stdin", stdin="a-secret-of-16-b\n")
        sandbox.run("disk add data 4MiB --directory /srv/iscsi")
        sandbox.run("disk convert source.vhdx /srv/iscsi/imported.vhdx")
        sandbox.run("disk attach /srv/iscsi/imported.vhdx")
        sandbox.run("""settings change --set 'disk_folders=["/srv/one", "/mnt/two"]'""")
        assert owners(Path("/srv/one")) == owners(Path("/mnt/two")) == {SERVICE}
        sandbox.run("report")
        sandbox.run("report --output /tmp/report.zip")
        chap = os.open(PRIVATE / "chap", os.O_RDWR | os.O_CREAT, 0o600)
        os.pwrite(chap, b'name = "node"\nsecret = "the-wrong-secret"', 0)
        for file in ("chap", f"/dev/fd/{chap}"):
            line = f"validate --chap-file {file} --html page.html"
            output = sandbox.run(line, status=None).output
            assert "uthentication fail" in output, output
    sandbox.run("disk convert data exported.img")
    sandbox.run("disk convert data exported.img --force")
    assert (PRIVATE / "exported.img").stat().st_size == 4 << 20
    assert (PRIVATE / "page.html").stat().st_size
    [report] = PRIVATE.glob("*.zip")
    assert "status.json" in zipfile.ZipFile(report).namelist()
    assert owners(PRIVATE) == {Path("/tmp/report.zip").stat().st_uid} == {0}
    assert owners(Path("/srv/iscsi")) == {SERVICE}

    shutil.move(PRIVATE / "exported.img", "/srv/iscsi/roots.img")
    sandbox.run("disk snapshot first /srv/iscsi/roots.img")
    sandbox.run("disk create roots.vhdx --size 4MiB")
    shutil.move(PRIVATE / "roots.vhdx", "/srv/iscsi/roots.vhdx")
    sandbox.run("disk snapshot first /srv/iscsi/roots.vhdx")
    sandbox.run("disk delete-snapshot first /srv/iscsi/roots.vhdx")


@pytest.mark.slow
@in_sandbox
def test_root_declines_whatever_a_hostile_command_asks_beyond_its_arguments(sandbox):
    secret, disc = PRIVATE / "secret", Path("/mnt/isos/disc.iso")
    disc.parent.mkdir()
    for file in (secret, disc, disc.with_name("other.iso")):
        file.touch(0o600)

    def beyond_the_output():
        report = str(PRIVATE / "report.zip")
        os.close(ask_root("open", report, os.O_WRONLY | os.O_CREAT, 0o6755))
        ask_root("chmod", report, 0o4755)
        assert os.stat(report).st_mode & 0o7777 == 0o755
        for request in (
            ("open", str(secret), os.O_RDONLY, 0),
            ("open", f"{report}/../secret", os.O_RDONLY, 0),
            ("open", str(PRIVATE / ".bashrc"), os.O_WRONLY | os.O_CREAT, 0o600),
            ("open", str(PRIVATE), os.O_RDONLY | os.O_TRUNC, 0),
            ("stat", "/mnt/isos/missing", True),
            ("rename", report, str(secret)),
            ("rename", str(secret), report),
            ("link", str(secret), str(PRIVATE / ".pyiscsi-target-a")),
            ("symlink", str(PRIVATE / ".pyiscsi-target-a"), "secret"),
            ("chmod", str(PRIVATE), 0o777),
            ("setxattr", report, "security.capability", "00"),
            ("rmdir", str(PRIVATE)),
            ("grant", str(secret), Access.MODIFY),
            ("open", None, "", []),
            ("__init__",),
        ):
            with pytest.raises((Declined, NotADirectoryError)):
                ask_root(*request)
        assert root_grants.lacking({PRIVATE: Access.MODIFY}, {PRIVATE: Access.MODIFY}) == []
        own_end, other_end = socket.socketpair()
        socket.send_fds(channel._parent, [b"?"], [other_end.fileno()])
        own_end.sendall(b"[" * 100_000)
        own_end.close()
        assert ask_root("stat", report, True)

    def beyond_the_disc():
        everything = dict.fromkeys((disc.parent, disc, disc.with_name("other.iso")), Access.MODIFY)
        steps = root_grants.lacking(everything, everything)
        assert [step[:2] for step in steps] == [(disc, Access.READ_AND_EXECUTE)]
        for request in (
            ("open", str(disc), os.O_RDWR, 0),
            ("grant", str(disc), Access.MODIFY),
            ("plan_grants", {str(disc): 1}, {str(disc): 1}),
            ("journal",),
        ):
            with pytest.raises(Declined):
                ask_root(*request)

    assert instead_of("report --output report.zip", beyond_the_output) == 0
    assert instead_of(f"disk attach {disc} --cdrom", beyond_the_disc) == 0
    assert sorted(os.listdir(PRIVATE)) == ["report.zip", "secret"]


@pytest.mark.slow
@in_sandbox
def test_the_standard_library_works_in_a_directory_that_only_root_can_use(sandbox):
    def use_directory():
        backup = Path(".unfinished")
        (backup / "disks").mkdir(parents=True)
        (image := backup / "disks/a.vhdx").touch()
        image.write_text("data")
        assert [*backup.glob("*/*.vhdx")] == [image]
        assert sorted(backup.rglob("*")) == [image.parent, image]
        assert (image.resolve(), image.read_text()) == (PRIVATE / image, "data")
        assert shutil.disk_usage(backup).total
        tempfile.TemporaryFile(dir=backup).close()
        shutil.rmtree(backup)

    assert instead_of("backup .", use_directory) == 0
    assert os.listdir(PRIVATE) == []


def test_every_parameter_that_takes_a_path_has_a_role():
    only_on_windows = ("install", "service run")
    missing = []
    for name, command in all_commands().items():
        for parameter in command.params:
            is_path = isinstance(parameter.type, click.Path | ImagePath)
            is_path |= bool(re.search("folder|file|director", parameter.name))
            if not is_path or parameter.name.startswith("config") or name in only_on_windows:
                continue
            if not named_paths(name, {parameter.name: ["/a/b"], "name": ["disk"]}):
                missing.append(f"{name} {parameter.name}")
    assert missing == ["serve paths"]  # the server must be able to use those without root
