"""Two Linux hosts share a disk. One freezes or loses power, and the other takes the disk over.

Both use persistent reservations, as clusters do.
"""

import pytest

from tests.kernel.guest import TEST_TIMEOUT_S, booted
from tests.kernel.open_iscsi import disk, log_in, log_out, serving_to, wait_for_writes
from tests.support.servers.server import Setup

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

SHARED = Setup({"shared": {"path": "ram:", "size": "64 MiB"}})
REGISTRANTS_MAY_WRITE = "--prout-type=5"


@pytest.fixture(scope="module")
def neighbour(tmp_path_factory):
    folder = tmp_path_factory.mktemp("neighbour")
    with booted(folder, "iqn.2026-11.example.test:neighbour") as guest:
        yield guest


def register(guest, key):
    device = disk(guest)
    guest.run(f"sg_persist --out --register-ignore --param-sark={key} {device}")
    return device


def take_over(guest, key, from_key, device):
    keys = f"--param-rk={key} --param-sark={from_key}"
    guest.run(f"sg_persist --out --preempt-abort {keys} {REGISTRANTS_MAY_WRITE} {device}")


def test_preempted_host_cannot_write_after_it_resumes(linux, neighbour, tmp_path):
    with serving_to(linux, SHARED, tmp_path) as server:
        neighbour.connect(server.portal)
        for guest in (linux, neighbour):
            log_in(guest)
        mine, theirs = register(linux, "0xa"), register(neighbour, "0xb")
        linux.run(f"sg_persist --out --reserve --param-rk=0xa {REGISTRANTS_MAY_WRITE} {mine}")
        load = linux.start(
            f"fio --name=load --filename={mine} --rw=write --bs=16k --direct=1 --size=4M"
            " --rate_iops=50 --time_based --runtime=1000"
        )
        wait_for_writes(linux, mine, mebibytes=2)
        linux.freeze()

        take_over(neighbour, "0xb", "0xa", theirs)
        neighbour.run(f"yes mine | dd of={theirs} bs=1M count=4 iflag=fullblock oflag=direct")
        linux.thaw()
        status, output = load.wait(check=False)
        assert status != 0, output
        linux.console.wait_for_line("reservation conflict", timeout_s=TEST_TIMEOUT_S)
        neighbour.run(f"yes mine | head -c 4M | cmp -n {4 << 20} - {theirs}")
        log_out(neighbour)


def test_commits_survive_a_power_failure_of_the_owner(linux, neighbour, tmp_path):
    with serving_to(linux, SHARED, tmp_path) as server:
        neighbour.connect(server.portal)
        for guest in (linux, neighbour):
            log_in(guest)
        theirs = register(neighbour, "0xb")
        neighbour.run(f"sg_persist --out --reserve --param-rk=0xb {REGISTRANTS_MAY_WRITE} {theirs}")
        neighbour.run(f"mkfs.ext4 -q {theirs} && mount {theirs} /mnt")
        neighbour.start(
            "commit=0; while commit=$((commit + 1)); do"
            " echo $commit >> /mnt/commits; sync /mnt/commits; echo commit $commit > /dev/console;"
            " done"
        )
        neighbour.console.wait_for_line("^commit 20$", timeout_s=TEST_TIMEOUT_S)
        neighbour.freeze()  # permanently
        known = len(neighbour.console.matches("^commit "))

        write = f"dd if=/dev/zero of={disk(linux)} count=1 oflag=direct"
        assert linux.start(write).wait(check=False)[0] != 0, "the reservation is gone"
        mine = register(linux, "0xa")
        take_over(linux, "0xa", "0xb", mine)
        linux.run(f"mount {mine} /mnt")
        assert int(linux.run("tail -n 1 /mnt/commits")) >= known
        linux.run("umount /mnt")
