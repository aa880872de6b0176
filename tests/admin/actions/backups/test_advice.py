"""What the commands that follow a loss tell the user to do next."""

import asyncio
import shlex
import shutil

import pytest
import tomlkit

from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import change, succeeds
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers.live import serving
from tests.support.storage.backups import Lab, run
from tests.support.storage.images import KIB
from tests.support.storage.losses import EmptySetup

SIZE = 64 * KIB


def lab_with(tmp_path, *names):
    """Return a lab whose raw disks are in the directory to which a recovery restores them."""
    disks = {name: {"path": f"disks/{name}.img", "size": SIZE} for name in names}
    lab = Lab(tmp_path, disks, server={"backup_folder": str(tmp_path / "backups")})
    (lab.directory / "disks").mkdir()
    for name in names:
        image_of(lab, name).write_bytes(name.encode().ljust(SIZE))
    return lab


def image_of(lab, name):
    return lab.directory / "disks" / f"{name}.img"


def edit_config(lab, edit):
    document = tomlkit.parse(lab.config.read_text())
    edit(document)
    lab.config.write_text(tomlkit.dumps(document))


@pytest.fixture
def two_backups(tmp_path):
    lab = lab_with(tmp_path, "logs", "data")
    lab.back_up()
    lab.back_up()
    return lab


def empty_manifests(backup):
    for manifest in backup.glob("backup.json*"):
        manifest.unlink()
        manifest.touch()


def test_only_a_separate_copy_skips_a_newer_backup_that_is_unreadable(two_backups):
    lab = two_backups
    older, newer = lab.backups()
    restore = "backups", "restore", lab.config
    empty_manifests(newer)
    output = run(*restore, lab.destination, "data", "--as-copy")
    assert f"skipped, because of an error: {newer}" in output
    refusal = run(*restore, lab.destination, "data", "logs", status=1)
    assert str(newer) in refusal
    assert f"from {older}" in run(*shlex.split(refusal.partition("run: pyiscsi-target")[2]))
    newer.rename(newer.with_name("2001-01-01T00-00-00Z"))
    run(*restore, lab.destination, "data", "logs", "--dry-run")


async def test_web_preview_of_a_copy_warns_of_a_skipped_backup_and_can_be_applied(two_backups):
    lab = two_backups
    empty_manifests(newer := lab.backups()[-1])
    server = {"state_dir": "state", "backup_folder": str(lab.destination)}
    async with serving_web_api(lab.directory, server=server, disks=lab.setup.disks) as api:
        preview = await api.preview(
            "restore-disk", folder=str(lab.destination), disk="data", as_copy=True
        )
        assert f"skipped, because of an error: {newer}" in " ".join(preview["warnings"])
        assert not (await api.do(preview))["errors"]


# A lost state directory


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("fate", ["recreated", "missing", "survived"])
async def test_restored_identity_is_followed_by_the_disks_that_need_a_restore(tmp_path, fate):
    lab = lab_with(tmp_path, "logs", "data")
    await asyncio.to_thread(lab.back_up)
    shutil.rmtree(lab.state_dir)
    if fate != "survived":
        image_of(lab, "logs").unlink()
    if fate == "missing":
        edit_config(lab, lambda document: document["disks"]["logs"].pop("size"))
    async with serving(load_config(lab.config), lab.directory) as live:
        live.allowed_error = ("disk_not_ready", "identity_lost")
        preview = await succeeds("backups", "restore-identity", lab.config, "--dry-run")
        result = await succeeds("backups", "restore-identity", lab.config)
    last_line = result.stdout.splitlines()[-1]
    assert ('"logs"' in last_line) == (fate != "survived")
    assert ('"logs" may' in preview.output) == (fate != "survived")
    assert '"data"' not in last_line
    assert "status" in last_line


# A lab that was copied back to its path


def copied_back_without_its_disks(tmp_path):
    """Return a lab whose files are all copies, and that has lost "logs" and its config's disks."""
    lab = lab_with(tmp_path, "logs")
    lab.back_up()
    original = lab.directory.rename(tmp_path / "original")
    shutil.copytree(original, lab.directory)
    image_of(lab, "logs").unlink()
    EmptySetup({}).write(lab.directory)
    return lab


def test_image_that_is_restored_into_a_copied_lab_is_not_taken_for_the_lost_one(tmp_path):
    lab = copied_back_without_its_disks(tmp_path)
    assert "logs-old" not in run("backups", "restore-server", lab.config, lab.destination)
    assert image_of(lab, "logs").exists()
    assert "logs-old" not in run("check", lab.config)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["restore-server", "attach"])
async def test_server_of_a_copied_lab_does_not_take_a_new_image_for_the_lost_one(tmp_path, command):
    lab = await asyncio.to_thread(copied_back_without_its_disks, tmp_path)
    words = ["backups", "restore-server", lab.destination]
    if command == "attach":
        words = ["disk", "attach", image_of(lab, "logs"), "--create", "--size", SIZE]
        words += ["--name", "fresh", "--no-target"]
    async with serving(load_config(lab.config), lab.directory):
        assert "last served" not in str((await change(lab.config, *words))["warnings"])
