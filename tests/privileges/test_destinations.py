"""What happens to root's backups and images when the server is to use them."""

import json
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from pyiscsi_target.admin.hosting.grants import backups as backup_grants
from pyiscsi_target.backup.destination import backups_in
from pyiscsi_target.linux.accounts import Account
from pyiscsi_target.linux.debian_service import NAME
from tests.privileges.sandbox import PRIVATE, SERVICE, in_sandbox
from tests.privileges.test_arguments import owners

DESTINATION = Path("/mnt/rootonly")


def create(file, content=""):
    file.parent.mkdir(0o700, parents=True, exist_ok=True)
    file.write_text(content)
    return file


def owned_by_service(directory):
    return {path for path in directory.rglob("*") if path.lstat().st_uid == SERVICE}


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("is_setting", [False, True])
@in_sandbox
def test_a_job_continues_the_backups_that_root_has_made(sandbox, is_setting):
    other = create(DESTINATION / "other")
    add_job = f"schedule add nightly {DESTINATION} --keep 2"
    line = f"settings change --set backup_folder={DESTINATION}" if is_setting else add_job
    with sandbox.service():
        sandbox.run("disk add data 4MiB --no-target")
        sandbox.run(f"backup {DESTINATION} --format vhdx")
        [first] = DESTINATION.glob("2*")
        assert f"allowed to modify {first}" in sandbox.run(f"{line} --dry-run").output
        assert owners(DESTINATION) == {0}
        assert f"can now modify {first}" in sandbox.run(line).output
        assert owned_by_service(DESTINATION) == {*DESTINATION.rglob("*")} - {other}
        if is_setting:
            sandbox.run(add_job)
        for _ in range(2):
            sandbox.run("schedule run nightly")
            newest = backups_in(DESTINATION)[0]
            assert newest.images["data"].entry.family != newest.manifest.id, "it starts a new chain"
        assert not first.exists()
        assert "wrong drive" not in sandbox.run("status", status=None).output


@pytest.mark.slow
@in_sandbox
def test_only_backups_are_handed_over_and_no_links(sandbox):
    service = Account.named(NAME)
    backup, renamed, linked = (DESTINATION / f"2026-01-0{day}T00-00-00Z" for day in "123")
    manifest, image = create(backup / "backup.json"), create(backup / "disks/a.vhdx")
    lock = create(DESTINATION / ".lock")
    create(PRIVATE / "backup.json")
    os.link(create(PRIVATE / "secret"), backup / "hard")
    (backup / "soft").symlink_to(PRIVATE)
    linked.symlink_to(PRIVATE)
    create(backup / "open/moved-in").parent.chmod(0o777)
    for path in (renamed / "secret", DESTINATION / ".removed/secret", DESTINATION / ".verifying"):
        create(path, "renamed by the service")
    os.chown(DESTINATION, SERVICE, SERVICE)

    steps = backup_grants.plan(DESTINATION, service)
    assert [step.path for step in steps] == [lock, backup]
    assert str(backup / "hard") in steps[1].note
    with ExitStack() as undo:
        for step in steps:
            backup_grants.perform(step, service, undo)
        assert owned_by_service(DESTINATION) == {lock, backup, manifest, image.parent, image}
        assert owners(PRIVATE) == {0}
    assert not owned_by_service(DESTINATION)

    (DESTINATION / ".removed").rename(DESTINATION / "other")
    (marker := DESTINATION / ".removed").symlink_to(lock.name)
    os.link(lock, PRIVATE / "lock")
    for step in backup_grants.plan(DESTINATION, service):
        backup_grants.perform(step, service, ExitStack())
    assert (marker.lstat().st_uid, lock.stat().st_uid) == (SERVICE, 0)


@pytest.mark.exhaustive
@in_sandbox
def test_backups_that_only_root_can_read_are_listed_as_unreadable(sandbox):
    with sandbox.service():
        sandbox.run("disk add data 4MiB --no-target")
    for destination, mode in ((DESTINATION, 0o755), (PRIVATE / "backups", 0o700)):
        destination.mkdir(mode)
        sandbox.run(f"backup {destination} --format vhdx")
        lines = sandbox.run("backups list").output.splitlines()
        heading = lines.index(f"{destination}: the backups cannot be read")
        assert lines[heading + 1].endswith(f"backups list {destination}")
        assert "vhdx backups" in sandbox.run(f"backups list {destination}").output
    report = json.loads(sandbox.run("backups list --json").output)
    assert {one["format"] for one in report["destinations"]} == {None}
    sandbox.run(f"settings change --set 'disk_folders=[\"{DESTINATION}\"]'")
    assert not owned_by_service(DESTINATION)


@pytest.mark.slow
@in_sandbox
def test_an_image_in_a_home_directory_can_be_attached_after_the_printed_command(sandbox):
    home = Path("/home/person")
    home.mkdir(0o700)
    namesake = create(Path("/srv/iscsi/conv.vhdx"), "another image")
    namesake.parent.chmod(0o755)
    sandbox.run("disk create conv.vhdx --size 4MiB", directory=home)
    sandbox.run("disk snapshot old conv.vhdx", directory=home)
    error = sandbox.run("disk attach conv.vhdx --no-target", directory=home, status=1).output
    assert "write access to a user's home directory is never granted" in error
    moved, _, command = error.partition("so specify ")[2].partition(" instead, after you run: ")
    subprocess.run(["sh", "-ec", command.replace("sudo ", "")], check=True)
    sandbox.run(f"disk attach {moved} --no-target")
    assert "old" in sandbox.run("disk snapshots conv").output
    assert namesake.read_text() == "another image"
