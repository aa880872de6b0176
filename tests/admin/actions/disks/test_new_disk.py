"""An image inside a backup cannot become a disk, but its copies can."""

import shlex
import shutil
from pathlib import Path

import pytest

from pyiscsi_target.backup.destination import backups_in
from pyiscsi_target.backup.manifest import MANIFESTS
from tests.support.storage.backups import Lab, run


def backed_up_image(lab, image_format="raw"):
    run("backup", lab.config, lab.destination, "--format", image_format)
    (backup,) = backups_in(lab.destination)
    return backup.images["b"]


def follow_advice(output):
    run(*shlex.split(output.partition("run: pyiscsi-target")[2]))


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Lab(tmp_path)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("image_format", ["raw", "vhdx"])
def test_attach_rejects_a_link_into_a_backup_and_offers_a_copy(lab, image_format):
    image = backed_up_image(lab, image_format)
    (image.backup.path / MANIFESTS[0]).write_text("damaged")
    link = Path("link").with_suffix(image.path.suffix)
    link.symlink_to(image.path)
    follow_advice(run("disk", "attach", link, "--config", lab.config, status=2))
    assert (lab.directory / "b-copy.img").read_bytes() == lab.disks["b"]


@pytest.mark.slow
def test_init_rejects_an_image_in_a_backup_but_accepts_the_restored_one(lab):
    follow_advice(run("init", "new.toml", "--disk", backed_up_image(lab).path, status=2))
    run("init", "new.toml", "--disk", "NEW_DIRECTORY/config.disks/b.img")


@pytest.mark.slow
def test_image_that_no_manifest_lists_is_accepted(lab):
    image = backed_up_image(lab)
    copy = shutil.copyfile(image.path, image.path.with_name("copy.img"))
    run("disk", "attach", copy, "--config", lab.config)
