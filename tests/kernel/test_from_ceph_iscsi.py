"""A Linux host that used ceph-iscsi finds its disk here, with the settings that it had."""

import pytest

from pyiscsi_target.config.editing.ceph_iscsi import naa_of
from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, log_in, serving_to
from tests.support.servers.server import Setup

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

WWN = "4fc1071d-7e2f-4df0-95c8-925a617e2d62"
# What Ceph's documentation tells Linux hosts to set.
MULTIPATH = """
busybox modprobe dm_queue_length
cat > /etc/multipath.conf << end
devices {
    device {
        vendor                 "LIO-ORG"
        product                "TCMU device"
        hardware_handler       "1 alua"
        path_grouping_policy   "failover"
        path_selector          "queue-length 0"
        failback               60
        path_checker           tur
        prio                   alua
        prio_args              exclusive_pref_bit
        fast_io_fail_tmo       25
        no_path_retry          queue
    }
}
defaults {
    find_multipaths no
}
end
"""


@pytest.mark.slow
def test_multipath_settings_for_ceph_iscsi_keep_working(linux, tmp_path):
    data = {
        "path": "ram:",
        "size": "64 MiB",
        "vendor": "LIO-ORG",
        "product": "TCMU device",
        "revision": "0002",
        "serial": WWN,
        "naa": naa_of(WWN),
    }
    with serving_to(linux, Setup({"data": data}, portals=["127.0.0.1:0"] * 2), tmp_path):
        linux.run(MULTIPATH)
        multipathd = linux.start("exec multipathd -d")
        try:
            for card in (0, 1):
                log_in(linux, card=card)
                disk(linux, card=card)
            linux.run("udevadm wait --timeout=300 /dev/dm-0 && udevadm settle")
            name = naa_of(WWN).removeprefix("naa.")
            assert linux.run(f"realpath /dev/disk/by-id/wwn-0x{name}") == "/dev/dm-0"
            shown = linux.run("multipath -ll")
            assert f"3{name}" in shown
            assert "queue_if_no_path" in shown
            linux.run("mkfs.ext4 -q /dev/dm-0 && mount /dev/dm-0 /mnt && umount /mnt")
        finally:
            linux.run("busybox killall multipathd")
            multipathd.wait()
            linux.run("multipath -F")
