"""A Linux host scans for one LUN, fills a file system, expands it and trims it."""

import pytest

from tests.kernel.administration import command
from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, log_in, log_out, serving_to
from tests.support.servers.server import Setup
from tests.support.storage.images import MIB

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

FIO = "fio --name=load --filename=/mnt/load --ioengine=libaio --iodepth=16 --verify=crc32c"


@pytest.mark.exhaustive
def test_scan_for_one_lun_finds_only_that_lun(linux, tmp_path):
    """Kubernetes and OpenStack scan like this. The command may be the first one of the session."""
    disks = {f"disk{lun}": {"path": "ram:", "size": f"{lun + 1} MiB"} for lun in range(4)}
    with serving_to(linux, Setup(disks), tmp_path):
        log_in(linux, {"node.session.scan": "manual"})
        assert linux.run("ls /sys/class/scsi_device") == ""
        linux.run("echo 0 0 2 | tee /sys/class/scsi_host/host*/scan")
        assert linux.run(f"blockdev --getsize64 {disk(linux, 2)}") == str(3 * MIB)
        assert linux.run("ls /sys/class/scsi_device").endswith(":0:0:2")
        assert len(linux.run("ls /sys/class/scsi_device").split()) == 1


@pytest.mark.slow
def test_file_system_can_be_expanded_and_trimmed(linux, tmp_path):
    image = tmp_path / "data.img"
    with serving_to(linux, Setup({"data": {"path": image, "size": "64 MiB"}}), tmp_path):
        log_in(linux)
        device = disk(linux)
        linux.run(f"mkfs.ext4 -q {device} && mount {device} /mnt")
        linux.run(f"{FIO} --rw=randrw --bsrange=4k-64k --size=8M")

        command("disk", "resize", "--config", tmp_path / "config.toml", "data", "128 MiB")
        linux.run(f"iscsiadm -m session --rescan && resize2fs {device}")
        linux.run("head -c 80M /dev/zero > /mnt/more")

        linux.run("sync")
        full = image.stat().st_blocks * 512
        linux.run("rm /mnt/more && sync && fstrim /mnt")
        assert image.stat().st_blocks * 512 < full - 60 * MIB

        linux.run("umount /mnt")
        log_out(linux)
        log_in(linux)
        linux.run(f"e2fsck -fn {disk(linux)} && mount {disk(linux)} /mnt")
        linux.run(f"{FIO} --rw=randrw --bsrange=4k-64k --size=8M --verify_only")
        linux.run("umount /mnt")
