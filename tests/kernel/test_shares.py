"""The server runs inside a guest, with its files on Linux's SMB, NFS and 9p clients, or on ZFS."""

import shlex
import sys
from pathlib import Path

import pytest

from tests.kernel.guest import QEMU, TEST_TIMEOUT_S, accelerator, booted
from tests.kernel.image import FILE_SERVER, image
from tests.kernel.openzfs import BUILD_TIMEOUT_S, openzfs
from tests.support.system.process import tool

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

SCRIPTS = Path(__file__).resolve().with_name("shares")
SMB = "/nas start_smb && mount -t cifs //127.0.0.1/nas -o username=lab,password=lab"
MOUNTS = {
    "smb": SMB,
    "smb-nolease": f"{SMB},nolease",
    "nfs": "/nas start_nfs && mount -t nfs4 127.0.0.1:/",
    "9p": "mount -t 9p share -o trans=virtio,msize=65536,cache=mmap",  # the options of WSL2
}


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    """A guest that has this machine's files at /host, read-only."""
    tool(QEMU)  # before the image is built
    export = "local,security_model=none,multidevs=remap"
    options = [
        *("-m", "1024", "-device", "virtio-rng-pci"),
        *("-virtfs", f"{export},mount_tag=host,path=/,readonly=on"),
        *("-virtfs", f"{export},mount_tag=share,path={tmp_path_factory.mktemp('share')}"),
    ]
    if accelerator(image(FILE_SERVER).kernel) == "tcg":
        options += ["-icount", "shift=0"]  # so that a busy host causes no timeouts in the server
    with booted(tmp_path_factory.mktemp("nas"), "", FILE_SERVER, options) as running:
        running.run("busybox modprobe -a 9pnet_virtio 9p && mkdir /host")
        running.run("mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host")
        running.run(f"cp {shlex.quote(f'/host{SCRIPTS}/nas')} /nas && /nas prepare")
        yield running


def run_story(guest, mount, story, script="stories.py"):
    """Run a function of a script in `shares`, and raise its failed assertion."""
    guest.run(f"{MOUNTS[mount]} /host/run/share")
    command = shlex.join([sys.executable, str(SCRIPTS / script), story])
    try:
        guest.run(f"HOME=/run/local TMPDIR=/run/local chroot /host {command}")
    finally:
        guest.run("umount --lazy /host/run/share || true")  # the story may have unmounted it


def test_second_backup_on_smb_can_be_restored(guest):
    run_story(guest, "smb", "backups")


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("mount", ["smb-nolease", "nfs", "9p"])
def test_data_survives_snapshots_backups_and_kills(guest, mount):
    run_story(guest, mount, "life")


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.timeout(2 * TEST_TIMEOUT_S)
@pytest.mark.parametrize(
    "story",
    ["backup_destination", "golden_image", "disk_on_the_share", "share_that_is_gone_for_good"],
)
def test_cluster_works_while_an_nfs_share_hangs(guest, story):
    run_story(guest, "nfs", story, "hung_nfs.py")


@pytest.mark.exhaustive
def test_other_smb_clients_are_locked_out_after_a_snapshot(guest):
    guest.run(f"mkdir /host/run/second && {SMB},nolease,nosharesock /host/run/second")
    try:
        run_story(guest, "smb-nolease", "second_client")
    finally:
        guest.run("umount /host/run/second")


@pytest.mark.exhaustive
def test_vhdx_snapshot_on_smb_asks_for_nolease(guest):
    run_story(guest, "smb", "leased_snapshot")


@pytest.mark.exhaustive
@pytest.mark.parametrize("mount", ["smb", "smb-nolease"])
def test_replacement_waits_for_a_reader(guest, mount):
    run_story(guest, mount, "replacement")


@pytest.mark.exhaustive
def test_disk_is_writable_after_samba_restarts(guest):
    run_story(guest, "smb", "restart")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mount", "story"), [("nfs", "moved_image"), ("9p", "renamed_image"), ("smb", "renamed_image")]
)
def test_lost_image_is_rescued(guest, mount, story):
    run_story(guest, mount, story)


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.timeout(BUILD_TIMEOUT_S + TEST_TIMEOUT_S)
def test_copies_snapshots_and_backups_on_zfs_have_the_current_data(guest):
    zfs = shlex.quote(str(openzfs()))
    guest.run(f"busybox insmod /host{zfs}/spl.ko")
    guest.run(f"busybox insmod /host{zfs}/zfs.ko zfs_arc_max={128 << 20}")
    programs = f"PATH=$PATH:{zfs}/sbin:{zfs}/usr/sbin"
    libraries = f"LD_LIBRARY_PATH={zfs}/lib/x86_64-linux-gnu:{zfs}/usr/lib/x86_64-linux-gnu"
    command = shlex.join([sys.executable, str(SCRIPTS / "zfs_story.py")])
    guest.run(f"HOME=/run/local TMPDIR=/run/local {programs} {libraries} chroot /host {command}")
