"""Which configs and destinations decide whether an image may get a child."""

import shutil

import pytest

from pyiscsi_target.config.load import load_config
from tests.support.frontends.disk_commands import done, refused
from tests.support.servers.live import MIB, config_of
from tests.support.storage.backups import Lab, run


def backed_up_image(lab):
    lab.back_up("--format", "vhdx", "--disk", "a")
    return lab.backups()[0] / "config.disks/a.vhdx"


def test_existing_child_of_another_labs_backup_is_refused_without_naming_its_parent(tmp_path):
    parent, child = backed_up_image(Lab(tmp_path)), tmp_path / "child.vhdx"
    done("create", child, "--parent", parent, "--parent-folder", tmp_path)
    config_of(tmp_path, disks={"own": {"path": "ram:", "size": MIB}})
    refusal = refused("attach", child, "--config", tmp_path / "config.toml")
    assert "another server's backup" in refusal


def test_own_destination_is_recognized_behind_a_link(tmp_path):
    lab = Lab(tmp_path)
    (tmp_path / "vault").mkdir()
    lab.destination.symlink_to("vault")
    child = lab.directory / "child.vhdx"
    done("attach", child, "--create", "--parent", backed_up_image(lab), "--config", lab.config)
    assert "child" in load_config(lab.config).disks


@pytest.mark.parametrize("is_named", [True, False])
def test_outdated_copy_of_the_config_does_not_keep_a_parent_writable(
    tmp_path, monkeypatch, is_named
):
    monkeypatch.chdir(tmp_path)
    disks = {name: {"path": f"{name}.vhdx", "size": MIB} for name in ("golden", "other")}
    config_of(tmp_path, disks=disks)
    done("create", "golden.vhdx", "--size", MIB)
    shutil.copy("config.toml", "copy.toml")
    assert "golden" in refused("create", "child.vhdx", "--parent", "golden.vhdx")
    run("disk", "detach", "golden")
    options = ("--config", "config.toml") if is_named else ()
    done("create", "child.vhdx", "--parent", "golden.vhdx", *options)
