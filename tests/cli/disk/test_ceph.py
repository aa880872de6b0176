"""The `disk` commands with images in Ceph."""

import random
from unittest.mock import Mock

import pytest

from pyiscsi_target.cli.disk import images
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.base import StorageError, StorageFault
from tests.support.frontends.disk_commands import done, refused
from tests.support.servers.server import TARGET, toml_document
from tests.support.storage.images import MIB

DATA = random.Random(5).randbytes(MIB)


@pytest.fixture
def options(ceph):
    return "--ceph-conf", ceph.conf, "--ceph-user", "admin"


def test_convert_to_ceph_and_back_preserves_the_data(ceph, options, tmp_path):
    source, image, back = tmp_path / "source.img", tmp_path / "image.vhdx", tmp_path / "back.img"
    source.write_bytes(bytes(8 * MIB) + DATA + bytes(23 * MIB))
    done("convert", source, image)
    assert "verified copy of" in done("convert", image, "rbd:rbd/copy", *options)
    output = done("info", "rbd:rbd/copy", *options)
    assert "rbd:rbd/copy" in output
    assert "4 MiB of a 32 MiB image" in output  # one RADOS object
    ceph.rbd("snap", "create", "copy@then", "--no-progress")
    done("convert", "rbd:rbd/copy@then", back, *options)
    assert back.read_bytes() == source.read_bytes()
    assert "image copy: File exists" in refused("convert", source, "rbd:rbd/copy", *options)
    assert "do not apply to Ceph images" in refused(
        "convert", source, "rbd:rbd/b", "--force", status=2
    )
    assert "use the rbd command" in refused("check", "rbd:rbd/copy", status=2)


def test_a_failed_copy_leaves_no_image(ceph, options, tmp_path, monkeypatch):
    source = tmp_path / "source.img"
    source.write_bytes(DATA)
    differs = Mock(side_effect=StorageError(StorageFault.MEDIUM, "the copy differs"))
    monkeypatch.setattr(images, "verify_copy", differs)
    assert "the copy differs" in refused("convert", source, "rbd:rbd/failed", *options)
    assert "failed" not in ceph.rbd("ls").split()


def test_ceph_image_is_attached_from_any_directory(ceph, tmp_path):
    """Its name is not resolved as a path, either in the working directory or next to the config."""
    ceph.rbd("create", "old", "--size", "64M")
    config = tmp_path / "config.toml"
    tables = {"server": {"ceph_conf": ceph.conf}, f'targets."{TARGET}"': {"initiators": ["*"]}}
    config.write_text(toml_document(tables), encoding="utf-8")
    done("attach", "rbd:rbd/old", "--config", config)
    assert "no such image; to create it, use --size" in refused(
        "attach", "rbd:rbd/new", "--config", config, status=2
    )
    done("attach", "rbd:rbd/new", "--size", "32M", "--config", config)
    twice = refused("attach", "rbd:rbd/old", "--config", config, status=2)
    assert '"old" is already mapped as LUN 0' in twice
    disks = load_config(config).disks
    assert {name: (disk.path, disk.size_bytes) for name, disk in disks.items()} == {
        "old": ("rbd:rbd/old", None),
        "new": ("rbd:rbd/new", 32 * MIB),
    }
    done("detach", "rbd:rbd/old", "--config", config)
    assert "old" in ceph.rbd("ls").split()


@pytest.mark.parametrize("path", ["ram:", "delay:50ms:ram:"])
def test_ram_disk_can_be_attached(path, tmp_path):
    config = tmp_path / "config.toml"
    tables = {f'targets."{TARGET}"': {"initiators": ["*"]}}
    config.write_text(toml_document(tables), encoding="utf-8")
    assert "use --size" in refused("attach", path, "--config", config, status=2)
    for _ in range(2):
        done("attach", path, "--size", "1M", "--config", config)
    assert [disk.path for disk in load_config(config).disks.values()] == [path, path]
