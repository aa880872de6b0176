"""The access that root's commands give to the Debian package's service."""

import errno
import os
import stat
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from pyiscsi_target.admin.hosting.grants import debian as debian_grants
from pyiscsi_target.admin.hosting.grants.debian import Step
from pyiscsi_target.admin.hosting.grants.plan import directory_needs, disc_needs, image_needs
from pyiscsi_target.linux import access_remedies, debian_service, mount_table, posix_acl
from pyiscsi_target.linux.access_remedies import advice
from pyiscsi_target.linux.accounts import Account
from pyiscsi_target.util.errors import ExpectedError
from pyiscsi_target.windows.sddl import Access
from tests.support.system.capabilities import ACLS, CHOWN, SETUID, needs
from tests.support.system.process import run_tool, tool

pytestmark = needs(CHOWN, SETUID)

SERVICE = 65534
OTHER = 1  # daemon
GONE = 54321


@pytest.fixture
def drive(monkeypatch):
    """A directory of root that the service can enter, unlike `tmp_path`."""
    service = Account("nobody", SERVICE, SERVICE, frozenset([SERVICE]))
    monkeypatch.setattr(debian_grants, "_account", lambda: service)
    monkeypatch.setattr(access_remedies, "account", lambda: (SERVICE, SERVICE))
    monkeypatch.setattr(access_remedies, "NAME", str(SERVICE))
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


@pytest.fixture
def without_acls(monkeypatch):
    monkeypatch.setattr(posix_acl, "is_supported", lambda path: False)


def lacking(image):
    needs = image_needs(image.resolve())
    if not image.exists():
        del needs[image.resolve()]
    return [*debian_grants.lacking(image_needs(image), needs)]


def lacking_for(named):
    return [*debian_grants.lacking(named, named)]


def grant(steps, undo=None):
    for step in steps:
        debian_grants.perform(step, undo or ExitStack())


def follow(message):
    run_tool(["sh", "-ec", str(message).rpartition("run: ")[2].replace("sudo ", "")])


def create(file, mode, owner=0):
    file.parent.mkdir(exist_ok=True)
    file.touch()
    file.chmod(mode)
    os.chown(file, owner, owner)
    return file


def can(user, test, path):
    as_user = [tool("setpriv"), f"--reuid={user}", f"--regid={user}", "--clear-groups"]
    script = f'test -{test} "$0" && echo yes || true'
    return bool(run_tool([*as_user, "sh", "-c", script, path]).stdout)


def permissions(path):
    status = path.stat()
    return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode), posix_acl.read(path)


def test_an_image_in_a_shared_directory_exposes_no_other_file(drive):
    names = ("a.img", "a@one.img", "b.img")
    image, snapshot, other = files = [create(drive / name, 0o600) for name in names]
    before = [*map(permissions, (drive, *files))]
    assert advice(image, errno.EACCES).endswith(f"chown -h {SERVICE} {image} {snapshot}")
    with ExitStack() as undo:
        grant(lacking(image), undo)
        assert permissions(drive) == (0, SERVICE, 0o1775, None)
        assert [file.stat().st_uid for file in (image, snapshot, other)] == [SERVICE, SERVICE, 0]
        assert lacking(image) == []
    assert [*map(permissions, (drive, *files))] == before


@pytest.mark.parametrize("mode", [0o755, 0o777])
def test_a_new_directory_becomes_the_services(drive, mode):
    drive.chmod(mode)
    with ExitStack() as undo:
        grant(lacking(drive / "new/disks/a.img"), undo)
        assert permissions(drive / "new/disks")[:2] == (SERVICE, SERVICE)
    assert os.listdir(drive) == []


def test_a_path_that_is_only_in_the_config_is_not_granted(drive):
    assert [*debian_grants.lacking({drive / "a": Access.MODIFY}, {drive: Access.MODIFY})] == []


@pytest.mark.parametrize("image", ["/a.img", "/etc/a.img", "/var/spool/new/a.img", "/home/a.img"])
def test_system_and_home_directories_are_never_granted(drive, image):
    with pytest.raises(ExpectedError, match="/srv/iscsi"):
        lacking(Path(image))
    assert "sudo" not in advice(Path(image), errno.EROFS)


@pytest.mark.parametrize("directory", ["/root", "/home", "/home/person", "/mnt", "/media", "/srv"])
def test_no_remedy_opens_a_general_purpose_directory(directory):
    path = Path(directory)
    for remedy in (
        access_remedies.to_allow(path, "x"),
        access_remedies.to_take_over([path], [path], "service"),
    ):
        assert remedy.startswith(f"access to {directory} would expose the other files there")
        assert "sudo" not in remedy


def test_a_general_purpose_directory_is_not_searched_for_a_users_files(drive, monkeypatch):
    monkeypatch.setattr(debian_service, "_COMMON", [drive])
    image = create(drive / "a.img", 0o600, OTHER)
    remedy = access_remedies.to_take_over([image], [drive], "service")
    assert remedy.endswith(f"run: sudo chown -h service {image}")


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("rw,user_id=0", "with the option allow_other"),
        ("rw,user_id=0,allow_other", "on the SSH server"),
        (f"rw,user_id={SERVICE}", "on the SSH server"),
        ("rw,user_id=0,default_permissions,allow_other", "mount it again with uid=65534"),
    ],
)
def test_the_remedy_for_sshfs_depends_on_its_options(drive, monkeypatch, options, remedy):
    mount = mount_table.MountEntry(1, "0:9", "/", str(drive), "rw", "fuse.sshfs", "nas:", options)
    monkeypatch.setattr(access_remedies, "mount_at", lambda path: mount)
    with pytest.raises(ExpectedError, match=remedy):
        lacking(drive / "a.img")


def test_a_readable_iso_file_needs_no_grant(drive):
    drive.chmod(0o711)
    assert lacking_for(disc_needs(create(drive / "a.iso", 0o644))) == []


@pytest.mark.parametrize("has_acls", [True, False])
def test_a_file_to_read_is_granted_alone_even_in_a_system_directory(
    drive, has_acls, request, monkeypatch
):
    if not has_acls:
        request.getfixturevalue("without_acls")
    monkeypatch.setattr(debian_service, "_SYSTEM", "tmp")
    key = create(drive / "key.pem", 0o660)
    before = permissions(drive), permissions(key)
    with ExitStack() as undo:
        grant(lacking_for(disc_needs(key)), undo)
        assert (can(SERVICE, "r", key), can(SERVICE, "w", key)) == (True, False)
        assert permissions(drive) == before[0]
    assert permissions(key) == before[1]


@pytest.mark.slow
def test_an_acl_entry_revives_no_masked_one(drive):
    iso = create(drive / "a.iso", 0o600)
    posix_acl.allow(iso, OTHER, posix_acl.READ)
    iso.chmod(0o600)
    grant(lacking_for(disc_needs(iso)))
    assert (can(SERVICE, "r", iso), can(OTHER, "r", iso)) == (True, False)


def test_a_file_in_a_home_directory_is_copied_instead(drive, monkeypatch):
    iso = create(drive / "home/win.iso", 0o644)
    iso.parent.chmod(0o700)
    monkeypatch.setattr(access_remedies, "is_home", iso.parent.__eq__)
    monkeypatch.setattr(access_remedies, "_COPIES", drive / "srv")
    with pytest.raises(ExpectedError, match=f"specify {drive}/srv/win.iso") as error:
        lacking_for(disc_needs(iso))
    follow(error.value)
    assert lacking_for(disc_needs(drive / "srv/win.iso")) == []
    assert not can(SERVICE, "x", iso.parent)


def test_a_private_directory_is_not_opened_if_that_exposes_other_files(drive):
    image = create(drive / "a.img", 0o644)
    drive.chmod(0o700)
    create(drive / "private.txt", 0o600)
    assert [step.path for step in lacking(image)] == [drive, image]
    create(drive / "notes.txt", 0o644)
    with pytest.raises(ExpectedError, match="any file"):
        lacking(image)


@pytest.mark.slow
def test_the_previous_owner_of_an_image_keeps_access_and_is_named(drive):
    image = create(drive / "a.img", 0o600, OTHER)
    before = permissions(image)
    with ExitStack() as undo:
        steps = lacking(image)
        grant(steps, undo)
        assert '"daemon"' in steps[-1].note
        assert [can(user, "w", image) for user in (SERVICE, OTHER, GONE)] == [True, True, False]
    assert permissions(image) == before


@pytest.mark.slow
def test_without_acls_only_the_administrator_takes_an_image_from_a_user(drive, without_acls):
    image = create(drive / "a.img", 0o600, OTHER)
    with pytest.raises(ExpectedError, match='from user "daemon"') as error:
        lacking(image)
    follow(error.value)
    assert [step.path for step in lacking(image)] == [drive]


def test_a_usable_image_of_another_user_only_causes_warnings(drive):
    image = create(drive / "a.img", 0o666, OTHER)
    os.chown(drive, OTHER, OTHER)
    assert [(step.path, step.access) for step in lacking(image)] == [(drive, 0), (image, 0)]


@pytest.mark.slow
def test_a_directory_must_be_writable_if_one_of_its_images_is_new(drive):
    existing = create(drive / "a.img", 0o666, OTHER)
    os.chown(drive, OTHER, OTHER)
    named = image_needs(existing) | image_needs(drive / "new.img")
    needs = image_needs(existing)
    with pytest.raises(ExpectedError, match="has no access"):
        list(debian_grants.lacking(named, needs))


@pytest.mark.slow
def test_a_directory_is_granted_before_its_image_whichever_is_named_first(drive):
    image = create(drive / "a.img", 0o600)
    drive.chmod(0o700)
    for named in (image_needs(image), dict(reversed(image_needs(image).items()))):
        assert [step.path for step in lacking_for(named)] == [drive, image]


@pytest.mark.slow
@needs(ACLS)
def test_a_directory_of_iso_files_need_not_be_writable(drive):
    os.chown(drive, OTHER, OTHER)
    [step] = debian_grants.lacking(directory_needs(drive), {drive: debian_grants.OPTIONAL_WRITE})
    assert (step.access, "setfacl" in step.note) == (0, True)


@pytest.mark.parametrize(("owner", "has_acls"), [(OTHER, True), (OTHER, False), (GONE, True)])
def test_another_users_directory_is_left_to_a_command_that_works(drive, owner, has_acls, request):
    tool("setfacl")
    if not has_acls:
        request.getfixturevalue("without_acls")
    os.chown(drive, owner, owner)
    with pytest.raises(ExpectedError) as error:
        lacking(drive / "a.img")
    assert ("setfacl" in str(error.value)) == (has_acls and owner != GONE)
    follow(error.value)
    assert lacking(drive / "a.img") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fs_type", "source", "remedy"),
    [
        ("exfat", "/dev/sdb1", "mount -o uid=65534,gid=65534 -t exfat /dev/sdb1 /"),
        ("cifs", "//nas/share", "mount it again with uid=65534"),
    ],
)
def test_a_file_system_without_owners_needs_a_mount_option(
    drive, monkeypatch, fs_type, source, remedy
):
    mount = mount_table.MountEntry(1, "8:17", "/", str(drive), "rw", fs_type, source)
    monkeypatch.setattr(access_remedies, "mount_at", lambda path: mount)
    for image in (drive / "a.img", drive / "new/a.img"):
        with pytest.raises(ExpectedError, match=remedy):
            lacking(image)
    drive.chmod(0o777)
    assert lacking(create(drive / "a.img", 0o777)) == []


def test_no_directory_is_created_below_a_missing_mount(drive, monkeypatch):
    monkeypatch.setattr(mount_table, "FSTAB", drive / "fstab")
    (drive / "fstab").write_text(f"LABEL=usb {drive}/usb ext4 nofail\n")
    with pytest.raises(ExpectedError, match=f"sudo mount {drive}/usb$"):
        lacking(drive / "usb/disks/a.img")
    assert advice(drive / "usb/disks/a.img", errno.EACCES).endswith(f"sudo mount {drive}/usb")


def test_a_link_of_the_service_is_not_followed(drive):
    for name in ("own", "other"):
        (drive / name).mkdir()
    os.chown(drive / "own", SERVICE, SERVICE)
    (link := drive / "own/link").symlink_to(drive / "other")
    with pytest.raises(ExpectedError, match="through a link"):
        lacking(link / "a.img")
    with pytest.raises(OSError, match="link"):  # it has appeared after the check
        grant([Step(link, Access.MODIFY)])
    assert permissions(drive / "other")[0] == 0
    os.link(create(drive / "other/marker", 0o600), drive / "own/a.img")
    with pytest.raises(ExpectedError, match="hard links"):
        lacking(drive / "own/a.img")
