"""RFC 7143 section 11, tested against a server: residuals of rejected writes, and resets."""

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement, TaskManagementResponse
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

OTHER_INITIATOR = "iqn.2026-11.example.test:other-host"
BLOCK = 512
OVERFLOW, UNDERFLOW = 0x04, 0x02
WRONG_LENGTH = (0x0E, 0x03)  # INVALID FIELD IN COMMAND INFORMATION UNIT


def compare_and_write(blocks):
    return bytes((0x89, 0, *bytes(11), blocks, 0, 0))


@pytest.mark.slow
@pytest.mark.parametrize("immediate", [True, False], ids=["immediate", "solicited"])
@pytest.mark.parametrize(
    ("cdb", "length", "flag", "residual"),
    [
        (write_16(0, 1), 200, OVERFLOW, 312),
        (write_16(0, 3), 1000, OVERFLOW, 536),
        (compare_and_write(1), 4 * BLOCK, UNDERFLOW, 2 * BLOCK),
        (compare_and_write(3), 4 * BLOCK, OVERFLOW, 2 * BLOCK),
    ],
    ids=["part of a block", "a block and a part", "halves too long", "halves too short"],
)
async def test_11_4_5_data_that_does_not_fit_the_cdb_is_rejected_with_its_residual(
    tmp_path, cdb, length, flag, residual, immediate
):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        data = b"\x55" * length
        done = await peer.command(cdb, data=data, immediate_bytes=length if immediate else 0)
        assert (done.status, done.asc) == (2, WRONG_LENGTH)
        assert (done.pdu.flags & 0x06, done.pdu.residual) == (flag, residual)
        assert not any((await peer.command(read_16(0, 8), read_bytes=8 * BLOCK)).data)


@pytest.mark.slow
async def test_11_5_1_target_cold_reset_closes_all_sessions_of_the_target(tmp_path):
    """RFC 7143 11.5.1: TARGET COLD RESET closes all sessions of the target."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        bystander = await live.log_in(initiator=OTHER_INITIATOR)
        peer = await live.log_in()
        response = await peer.manage(TaskManagement.TARGET_COLD_RESET)
        assert response == TaskManagementResponse.FUNCTION_COMPLETE
        await peer.wait_closed()
        await bystander.wait_closed()
        again = await live.log_in()
        assert (await again.command(bytes(6))).status == 0


async def test_11_5_1_target_cold_reset_needs_a_view_of_all_luns(tmp_path):
    """RFC 7143 11.5.1: TARGET COLD RESET from an initiator that does not see all LUNs gets the
    response "function authorization failed".

    Such an initiator can reset only the LUNs that it sees, and cannot close other sessions.
    """
    disks = {name: {"path": f"{name}.img", "size": 1 << 20} for name in ("one", "two")}
    rules = [{"name": OTHER_INITIATOR, "luns": {0: "two"}}, "*"]
    config = config_of(tmp_path, disks=disks, targets={TARGET: {"initiators": rules}})
    async with serving(config, tmp_path) as live:
        owner = await (await live.log_in()).ready(lun=1)
        peer = await live.log_in(initiator=OTHER_INITIATOR)
        response = await peer.manage(TaskManagement.TARGET_COLD_RESET)
        assert response == TaskManagementResponse.AUTHORIZATION_FAILED
        assert (await owner.command(bytes(6), lun=1)).status == 0
        response = await peer.manage(TaskManagement.TARGET_WARM_RESET)
        assert response == TaskManagementResponse.FUNCTION_COMPLETE
        assert (await owner.command(bytes(6), lun=0)).status == 0
        assert (await owner.command(bytes(6), lun=1)).asc == (0x29, 0x02)
        assert await owner.manage(TaskManagement.TARGET_COLD_RESET) == 0
        await peer.wait_closed()


@pytest.mark.slow
async def test_11_5_1_logical_unit_reset_keeps_sessions_open(tmp_path):
    """RFC 7143 11.5.1: LOGICAL UNIT RESET resets one logical unit and closes no sessions."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        bystander = await live.log_in(initiator=OTHER_INITIATOR)
        peer = await live.log_in()
        response = await peer.manage(TaskManagement.LOGICAL_UNIT_RESET)
        assert response == TaskManagementResponse.FUNCTION_COMPLETE
        assert (await peer.command(bytes(6))).asc == (0x29, 0x03)
        assert (await bystander.command(bytes(6))).asc == (0x29, 0x03)
