"""A Linux host reaches a disk on two paths, combined by multipath, and then loses one."""

import pytest

from tests.kernel.cards import PORTAL
from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, serving_to, wait_for_writes
from tests.support.servers.server import Setup

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

KEY = "0xa"
# An emulated host may lose both paths for a moment. Its commands wait for one of them.
CONFIG = f"""
cat > /etc/multipath.conf << end
defaults {{
    find_multipaths no
    no_path_retry queue
    polling_interval 1
    max_polling_interval 2
    reservation_key {KEY}
}}
end
"""
IMPATIENT = {
    "node.session.timeo.replacement_timeout": "2",
    "node.conn[0].timeo.noop_out_interval": "2",
    "node.conn[0].timeo.noop_out_timeout": "2",
}


def wait_for_path(guest, device, state):
    path = f"{device.removeprefix('/dev/')} *{state}"
    guest.run(f"until multipathd show paths format '%d %T' | grep -q '{path}'; do sleep 1; done")


@pytest.mark.slow
def test_io_continues_on_the_other_path(linux, tmp_path):
    """Discovery at one address finds both paths, although the server has only one portal."""
    addresses = [PORTAL.format(card=card) for card in (0, 1)]
    disks = {"data": {"path": "ram:", "size": "64 MiB"}}
    with serving_to(linux, Setup(disks, server={"advertise": addresses}), tmp_path) as server:
        linux.connect(server.portal, server.portal)
        found = linux.run(f"iscsiadm -m discovery -t sendtargets -p {addresses[0]}").splitlines()
        assert [line.partition(",")[0] for line in found] == addresses
        for key, value in IMPATIENT.items():
            linux.run(f"iscsiadm -m node -o update -n '{key}' -v {value}")
        linux.run(CONFIG)
        multipathd = linux.start("exec multipathd -d")  # in the foreground, to observe its exit
        try:
            linux.run("iscsiadm -m node --login")
            paths = [disk(linux, card=card) for card in (0, 1)]
            linux.run("udevadm wait --timeout=300 /dev/dm-0")
            for path in paths:
                wait_for_path(linux, path, "ready")
            linux.run("udevadm settle")
            (name,) = linux.run("ls /dev/disk/by-id/wwn-*").split()
            assert linux.run(f"realpath {name}") == "/dev/dm-0"

            reserve = f"--reserve --param-rk={KEY} --prout-type=5"
            for action in (f"--register --param-sark={KEY}", reserve):
                linux.run(f"mpathpersist --out {action} {name}")
            assert linux.run(f"mpathpersist --in --read-keys {name}").count(KEY) == len(paths)

            linux.run(f"mkfs.ext4 -q {name} && mount {name} /mnt")
            load = linux.start(
                "fio --name=load --filename=/mnt/load --size=8M --rw=randwrite --bs=16k"
                " --direct=1 --verify=crc32c"
            )
            wait_for_writes(linux, "/dev/dm-0", mebibytes=3)
            linux.cut(0)
            wait_for_path(linux, paths[0], "faulty")
            load.wait()
            linux.reconnect_cable(0)
            wait_for_path(linux, paths[0], "ready")

            linux.cut(1)  # the restored path is still registered
            linux.run("echo all is well > /mnt/file && sync /mnt/file && umount /mnt")
        finally:
            for card in (0, 1):
                linux.reconnect_cable(card)
            linux.run("if mountpoint -q /mnt; then umount -l /mnt; fi")
            linux.run("busybox killall multipathd")
            multipathd.wait()
            linux.run("multipath -F")
