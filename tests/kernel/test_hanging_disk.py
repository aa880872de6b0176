"""The storage of one disk hangs. The host keeps using another disk of the same session."""

import pytest

from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, log_in, serving_to
from tests.support.servers.server import Setup
from tests.support.system.small_file_system import frozen, small_file_system

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

WRITE = "dd if=/dev/zero bs=64k count=16 oflag=direct of="


@pytest.mark.exhaustive
def test_other_disk_stays_usable(linux, tmp_path):
    with small_file_system(tmp_path) as mounted:
        paths = {"good": "ram:", "bad": mounted / "bad.img"}
        setup = Setup({name: {"path": path, "size": "16 MiB"} for name, path in paths.items()})
        with serving_to(linux, setup, tmp_path) as server:
            log_in(linux)
            good, bad = disk(linux, 0), disk(linux, 1)
            linux.run(f"echo 10 > /sys/class/block/{bad.removeprefix('/dev/')}/device/timeout")
            with frozen(mounted, TEST_TIMEOUT_S):
                hanging = linux.start(f"{WRITE}{bad}")
                server.process.wait_for_line("function=abort_task", timeout_s=TEST_TIMEOUT_S)
                linux.run(f"{WRITE}{good}")
                assert not hanging.answer.done()
            hanging.wait()
