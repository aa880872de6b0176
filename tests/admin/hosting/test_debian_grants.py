"""The access that root's commands give to the Debian package's service."""

import errno
import os
import stat
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from pyiscsi_target.admin.hosting import debian_grants
from pyiscsi_target.admin.hosting.grants import image_needs
from pyiscsi_target.util.debian_service import advice
from pyiscsi_target.util.errors import ExpectedError
from pyiscsi_target.windows.sddl import Access

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")

SERVICE = 65534


@pytest.fixture
def drive(monkeypatch):
    """A directory of root that the service can enter, unlike `tmp_path`."""
    monkeypatch.setattr(debian_grants, "account", lambda: (SERVICE, SERVICE))
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


def lacking(image):
    needs = image_needs(image.resolve())
    if not image.exists():
        del needs[image.resolve()]
    return [*debian_grants.lacking(image_needs(image), needs)]


def permissions(path):
    status = path.stat()
    return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)


def test_an_image_in_a_shared_directory_exposes_no_other_file(drive):
    image, snapshot, other = files = [drive / name for name in ("a.img", "a@one.img", "b.img")]
    for file in files:
        file.touch(0o600)
    before = [*map(permissions, (drive, *files))]
    assert advice(image, errno.EACCES).endswith(f"chown pyiscsi-target {image} {snapshot}")
    with ExitStack() as undo:
        for path, access in lacking(image):
            debian_grants.perform(path, access, undo)
        assert permissions(drive) == (0, SERVICE, 0o1775)
        assert [file.stat().st_uid for file in (image, snapshot, other)] == [SERVICE, SERVICE, 0]
        assert lacking(image) == []
    assert [*map(permissions, (drive, *files))] == before


def test_a_new_directory_becomes_the_services(drive):
    with ExitStack() as undo:
        [(path, access)] = lacking(drive / "new/disks/a.img")
        debian_grants.perform(path, access, undo)
        assert permissions(path)[:2] == (SERVICE, SERVICE)
    assert os.listdir(drive) == []


def test_a_path_that_is_only_in_the_config_is_not_granted(drive):
    assert [*debian_grants.lacking({drive / "a": Access.MODIFY}, {drive: Access.MODIFY})] == []


@pytest.mark.parametrize("image", ["/a.img", "/etc/a.img", "/var/spool/new/a.img", "/home/a.img"])
def test_system_and_home_directories_are_never_granted(drive, image):
    with pytest.raises(ExpectedError, match="/srv/iscsi"):
        lacking(Path(image))
    assert "sudo" not in advice(Path(image), errno.EROFS)


def test_another_users_directory_is_left_to_the_administrator(drive):
    os.chown(drive, 1000, 1000)
    with pytest.raises(ExpectedError, match=f"sudo setfacl -m u:pyiscsi-target:rwx {drive}$"):
        lacking(drive / "a.img")


def test_a_link_of_the_service_is_not_followed(drive):
    for name in ("own", "other"):
        (drive / name).mkdir()
    os.chown(drive / "own", SERVICE, SERVICE)
    (link := drive / "own/link").symlink_to(drive / "other")
    with pytest.raises(ExpectedError, match="through a link"):
        lacking(link / "a.img")
    with pytest.raises(OSError, match="link"):  # it has appeared after the check
        debian_grants.perform(link, Access.MODIFY, ExitStack())
    assert permissions(drive / "other")[0] == 0
