"""Linux flushes only if it has read WCE=1, which it reads at a scan and after its own change."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.iscsi.constants import TaskManagement
from tests.kernel.guest import TEST_TIMEOUT_S, booted
from tests.kernel.open_iscsi import disk, log_in, log_out, serving_to
from tests.support.servers.server import TARGET, Setup, serving, wait_for_host_record
from tests.support.storage.images import MIB
from tests.support.system.power_cut import cut_power
from tests.support.system.small_file_system import remount, small_file_system

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]

SECOND = "iqn.2026-11.example.test:second"
COMMIT = "a committed transaction"


def in_sysfs(guest, name):
    return f"/sys/block/{disk(guest).removeprefix('/dev/')}/{name}"


def set_cache_type(guest, cache_type):
    guest.run(f"echo '{cache_type}' > $(echo {in_sysfs(guest, 'device/scsi_disk/*/cache_type')})")


def flushes(guest):
    return guest.run(f"cat {in_sysfs(guest, 'queue/write_cache')}") == "write back"


def has_cache(folder):
    (status,) = ask(folder / "state", "status")["disks"]
    return status["write_cache"]


def reset_from_another_node(server):
    async def reset():
        async with Session.connect(Portal(*server.address), TARGET, Initiator()) as node:
            await node.task_management(TaskManagement.LOGICAL_UNIT_RESET, 0)

    asyncio.run(reset())


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["exclusive access", "RESERVE(6)"])
def test_host_that_starts_under_a_reservation_flushes(linux, tmp_path, kind):
    async def start_host(server):
        async with Session.connect(Portal(*server.address), TARGET, Initiator()) as node:
            await node.ready(0)
            if kind == "RESERVE(6)":
                await node.good("RESERVE(6)", 0, bytes.fromhex("160000000000"))
            else:
                await Reservations(node, 0).register(1)
                await Reservations(node, 0).reserve(1, ReservationType.EXCLUSIVE_ACCESS)
            await asyncio.to_thread(log_in, linux)

    setup = Setup({"data": {"path": tmp_path / "data.img", "size": "8 MiB"}})
    with serving_to(linux, setup, tmp_path) as server:
        asyncio.run(start_host(server))
        assert flushes(linux)
        log_out(linux)


@pytest.mark.exhaustive
def test_cache_stays_off_after_a_reset_and_a_restart(linux, tmp_path):
    setup = Setup({"data": {"path": tmp_path / "data.img", "size": "8 MiB"}})
    with serving(setup, tmp_path) as server:
        linux.connect(server.portal)
        log_in(linux)
        write = f"dd if=/dev/zero of={disk(linux)} bs=4k count=1 oflag=direct"
        set_cache_type(linux, "write through")
        reset_from_another_node(server)
        assert not has_cache(tmp_path)
        linux.run(write)
        linux.disconnect()
        server.process.kill()
    with serving_to(linux, setup, tmp_path) as server:
        linux.run(write)
        assert not flushes(linux)
        reset_from_another_node(server)
        assert not has_cache(tmp_path)
        linux.run(write)
        set_cache_type(linux, "write back")
        assert flushes(linux)
        assert has_cache(tmp_path)
        log_out(linux)


@pytest.mark.exhaustive
@pytest.mark.parametrize("only_scans", [False, True])
def test_commit_survives_a_power_cut_after_another_node_kept_the_cache_off(
    linux, tmp_path, only_scans
):
    with small_file_system(tmp_path, size_bytes=64 * MIB) as mounted:
        image = mounted / "data.img"
        setup = Setup({"data": {"path": image, "size": "8 MiB"}})
        with serving_to(linux, setup, tmp_path) as server:
            with booted(tmp_path / "second", SECOND) as second:
                second.connect(server.portal)
                log_in(second)
                set_cache_type(second, "write through")
                assert not flushes(second)
                log_in(linux)
                if not only_scans:
                    set_cache_type(linux, "write through")
                    assert not flushes(linux)
                    set_cache_type(linux, "write back")
                assert not has_cache(tmp_path)
                set_cache_type(second, "write back")
                assert has_cache(tmp_path)
            # Only the writes of a recorded writer are cached.
            linux.run(f"dd if=/dev/zero of={disk(linux)} bs=4k count=1 oflag=direct")
            wait_for_host_record(tmp_path / "state")
            linux.run(f"echo {COMMIT} | dd of={disk(linux)} bs=4k seek=100 conv=sync,fsync")
            cut_power(mounted)
            log_out(linux)
            server.process.kill()
        remount(mounted)
        assert COMMIT.encode() in image.read_bytes()
