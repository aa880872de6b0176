"""A path that root's command stores in the config also works for the service."""

import tomllib
from pathlib import Path

import pytest

from pyiscsi_target.linux.debian_service import CONFIG
from tests.privileges.sandbox import PRIVATE, in_sandbox


@pytest.mark.slow
@in_sandbox
def test_stored_paths_do_not_lead_through_a_private_directory(sandbox):
    Path("/srv/iscsi").mkdir(exist_ok=True)
    (PRIVATE / "link").symlink_to("/srv/iscsi")
    sandbox.run("disk create /srv/iscsi/a.img --size 4MiB")
    sandbox.run("disk attach ../../srv/iscsi/a.img --no-target")
    sandbox.run("disk attach link/b.img --create --size 4MiB --no-target")
    sandbox.run("disk add d 4MiB --directory ../../srv/iscsi --no-target")
    sandbox.run("disk add e 4MiB --directory link --no-target")
    paths = [disk["path"] for disk in tomllib.loads(CONFIG.read_text())["disks"].values()]
    names = ["iscsi/a.img", "iscsi/b.img", "iscsi/d.vhdx", "iscsi/e.vhdx"]
    assert paths == [f"/srv/{name}" for name in names]
    sandbox.run("check")
