"""Snapshots are still recognized after a recursive chmod."""

import os
from contextlib import suppress

import pytest

from pyiscsi_target.storage.images.snapshots import list_snapshots, snapshot_sizes, take_snapshot
from pyiscsi_target.storage.open import open_image
from tests.support.frontends.disk_commands import done, refused
from tests.support.servers.live import config_of, serving

DAY_S = 86400


def chmod_all(directory, bits):
    for path in directory.iterdir():
        path.chmod(path.stat().st_mode | bits)


def as_from_an_earlier_release(image):
    for snapshot in list_snapshots(image):
        with suppress(OSError):
            os.removexattr(snapshot.path, "user.pyiscsi-target.snapshot")
        if image.suffix == ".img":
            os.utime(snapshot.path, (snapshot.taken_s - DAY_S,) * 2)


@pytest.mark.exhaustive(after=5)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".img", ".vhd", ".vhdx"])
@pytest.mark.parametrize(("bits", "is_old"), [(0o060, True), (0o660, True), (0o660, False)])
def test_snapshots_survive_chmod(tmp_path, suffix, bits, is_old):
    """`chmod -R g+rw` adds 060, and Kubernetes adds 660."""
    image = tmp_path / f"data{suffix}"
    for path in (image, tmp_path / f"data@unrelated{suffix}"):
        done("create", path, "--size", "4MiB")
    done("snapshot", "one", image)
    done("snapshot", "two", image)
    done("restore", "one", image)  # "two" is now on an abandoned branch
    if is_old:
        as_from_an_earlier_release(image)
    os.truncate(tmp_path / f"data@unrelated{suffix}", 512)
    chmod_all(tmp_path, bits)
    served = open_image(image, read_only=False)
    assert snapshot_sizes(list_snapshots(image)) == {
        "one": 4 << 20,
        "two": 4 << 20,
    }
    served.close_blocking()
    done("restore", "two", image)
    done("delete-snapshot", "one", image)
    done("delete-snapshot", "two", image)
    assert "no such snapshot" in refused("delete-snapshot", "unrelated", image)
    assert {path.stem for path in tmp_path.iterdir()} == {"data", "data@unrelated"}


@pytest.mark.slow
async def test_server_start_marks_the_snapshots_of_an_earlier_release(tmp_path):
    image = tmp_path / "data.img"
    for name in ("data", "data@home", "data@unrelated"):
        (tmp_path / f"{name}.img").write_bytes(bytes(1 << 20))
    (tmp_path / "data@home.img").chmod(0o444)
    snapshot = take_snapshot(image, "one").path
    snapshot.chmod(0o644)
    os.removexattr(snapshot, "user.pyiscsi-target.snapshot")
    snapshot.chmod(0o440)
    before = snapshot.stat()
    disks = {"data": {"path": "data.img"}, "home": {"path": "data@home.img", "read_only": True}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        pass
    assert (snapshot.stat().st_mode, snapshot.stat().st_mtime) == (before.st_mode, before.st_mtime)
    chmod_all(tmp_path, 0o200)
    assert [one.name for one in list_snapshots(image)] == ["one"]


def test_a_configured_disk_is_never_deleted_as_a_snapshot(tmp_path):
    for name in ("data", "data@home"):
        done("create", tmp_path / f"{name}.img", "--size", "1MiB")
    (tmp_path / "data@home.img").chmod(0o444)
    config = tmp_path / "config.toml"
    config.write_text(
        '[disks.data]\npath = "data.img"\n[disks.home]\npath = "data@home.img"\nread_only = true\n'
        '[targets."iqn.2000-01.lab.example:a"]\nluns = { 0 = "data", 1 = "home" }\n'
    )
    assert "configured as a disk" in refused("delete-snapshot", "home", "data", "--config", config)
    assert (tmp_path / "data@home.img").exists()
