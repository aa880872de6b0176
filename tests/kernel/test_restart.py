"""The server is killed while a Linux host writes. It returns first, and its disks later."""

import pytest

from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, log_in, log_out, serving_to, wait_for_writes
from tests.support.servers.server import Setup, serving

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

LOAD = (
    "fio --name=load --filename=/mnt/load --size=8M --rw=randwrite --bsrange=4k-64k --direct=1"
    " --ioengine=libaio --iodepth=8 --verify=crc32c"
)


@pytest.mark.exhaustive
def test_a_server_killed_under_load_loses_nothing(linux, tmp_path):
    setup = Setup({"data": {"path": tmp_path / "data.img", "size": "64 MiB"}})
    with serving(setup, tmp_path) as server:
        linux.connect(server.portal)
        log_in(linux)
        device = disk(linux)
        linux.run(f"mkfs.ext4 -q {device} && mount {device} /mnt")
        load = linux.start(LOAD)
        wait_for_writes(linux, device, mebibytes=3)
        linux.disconnect()
        server.process.kill()
    with serving_to(linux, setup, tmp_path):
        load.wait()
        linux.run("umount /mnt")
        log_out(linux)
        log_in(linux)
        linux.run(f"e2fsck -fn {disk(linux)} && mount {disk(linux)} /mnt")
        linux.run(f"{LOAD} --verify_only")


@pytest.mark.exhaustive
def test_writes_wait_until_the_images_are_mounted_again(linux, tmp_path):
    images, unmounted = tmp_path / "images", tmp_path / "unmounted"
    images.mkdir()
    setup = Setup({"data": {"path": images / "data.img", "size": "64 MiB"}})
    with serving(setup, tmp_path) as server:
        linux.connect(server.portal)
        log_in(linux)
        device = disk(linux)
        linux.run(f"mkfs.ext4 -q {device} && mount {device} /mnt")
        linux.disconnect()
        server.process.kill()
    images.rename(unmounted)
    images.mkdir()
    with serving_to(linux, setup, tmp_path) as server:
        server.process.wait_for_line("event=disk_not_ready")
        write = linux.start("echo all is well > /mnt/file && sync /mnt/file")
        server.process.wait_for_line("event=login")
        linux.run("sleep 5")  # for the kernel to try the write, and to try it again
        assert not write.answer.done()
        images.rmdir()
        unmounted.rename(images)
        write.wait()
        linux.run("echo more > /mnt/more && sync && umount /mnt")
