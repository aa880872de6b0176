"""A restore of a target whose disks have changed since the snapshot or the backup."""

import shlex

import pytest

from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab, run


class Copied(Lab):
    """A lab whose disks "a" and "b" were overwritten after they had been copied."""

    def __init__(self, directory, source):
        super().__init__(directory)
        if source == "backup":
            self.back_up()
            self.restore = "backups", "restore", self.destination
        else:
            self.run("disk", "snapshot", "monday", "a", "b")
            self.restore = "disk", "restore", "monday"
        for name, data in self.disks.items():
            (self.directory / f"{name}.img").write_bytes(b"x" * len(data))

    def run(self, *words, status=0):
        return run(*words, "--config", self.config, status=status)

    def restored_disks(self):
        images = {name: self.directory / f"{name}.img" for name in self.disks}
        return [name for name, image in images.items() if image.read_bytes() == self.disks[name]]


@pytest.fixture(params=["backup", "snapshot"])
def lab(tmp_path, request):
    return Copied(tmp_path, request.param)


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("change", ["unmap", "detach", "unmap and rename"])
def test_preview_and_result_name_a_disk_that_has_left_the_target(lab, change):
    lab.run("disk", change.split()[0], "b")
    name = "b"
    if "rename" in change:
        lab.run("disk", "rename", "b", name := "log")
    for options in (["--dry-run"], []):
        lines = lab.run(*lab.restore, "--target", TARGET, *options).splitlines()
        (warning,) = [line for line in lines if "left out" in line.lower()]
        assert f'"{name}"' in warning
    assert lab.restored_disks() == ["a"]


@pytest.mark.slow
def test_unmapped_disk_is_restored_without_a_warning_if_it_is_specified(lab):
    lab.run("disk", "unmap", "b")
    assert "left out" not in lab.run(*lab.restore, "a", "--alone").lower()
    assert "left out" not in lab.run(*lab.restore, "a", "b").lower()
    assert lab.restored_disks() == ["a", "b"]


@pytest.mark.slow
def test_disk_of_another_target_is_not_reported_as_left_out(tmp_path):
    lab = Lab(tmp_path)
    run("target", "add", lab.config, "other")
    run("disk", "unmap", "b", "--config", lab.config)
    run("disk", "map", "b", "--target", "other", "--config", lab.config)
    lab.back_up()
    run("disk", "snapshot", "monday", "a", "b", "--config", lab.config)
    for restore in ("backups", "restore", lab.destination), ("disk", "restore", "monday"):
        assert "left out" not in run(*restore, "--target", TARGET, "--config", lab.config).lower()


def test_disk_that_was_added_since_gets_a_command_for_the_others(lab):
    for name in ("c", "d"):
        (image := lab.directory / f"{name}.img").write_bytes(b"late" * 1024)
        lab.run("disk", "attach", image)
    refusal = lab.run(*lab.restore, "--target", TARGET, status=2)
    assert not lab.restored_disks()
    command = shlex.split(refusal.rpartition("run: pyiscsi-target ")[2])
    for _ in range(2):
        run(*command)
    assert lab.restored_disks() == ["a", "b"]
    assert image.read_bytes() == b"late" * 1024


def test_snapshot_before_the_first_start_says_who_creates_the_images(tmp_path):
    run("init", config := tmp_path / "config.toml")
    for disks in ([], ["data"]):
        refusal = run("disk", "snapshot", "first", *disks, "--config", config, status=1)
        assert "the server creates this image" in refusal
