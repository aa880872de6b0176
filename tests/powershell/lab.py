"""A lab's cycle with `scripts/windows/lab.ps1`: build, reserve, lose the nodes, and tear down."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from tests.support.servers.server import ROOT

SCRIPT = ROOT / "scripts/windows/lab.ps1"
NODES = [Initiator(f"iqn.1991-05.com.microsoft:node{number}") for number in (1, 2)]
SIZES_BYTES = [64 << 20, 1_181_118_464]  # 1.1 GiB is rounded up to a multiple of 4096


async def reserve_and_vanish(portal: Portal, target: str) -> list[bytes]:
    """Use the new disks as a cluster does, drop the connections, and return the serial numbers."""
    async with (
        Session.connect(portal, target, NODES[0]) as owner,
        Session.connect(portal, target, NODES[1]) as other,
    ):
        serials = []
        # The new disks of the second cycle avoid the LUNs that the vanished nodes have had.
        for lun, size_bytes in zip(await owner.report_luns(), SIZES_BYTES, strict=True):
            for session in (owner, other):
                await session.ready(lun)
            assert (await owner.capacity(lun)).block_count * 512 == size_bytes
            assert await Reservations(owner, lun).read_reservation() is None
            assert await owner.read(lun, 0, 1) == bytes(512)
            await Reservations(owner, lun).register(1)
            await Reservations(other, lun).register(2)
            kind = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
            await Reservations(owner, lun).reserve(1, kind)
            await other.write(lun, 0, b"x" * 512, fua=True)
            serials.append(await owner.vital_product_data(lun, 0x80))
        owner.drop()
        other.drop()
    return serials


def run_two_cycles(
    run_step: Callable[[str], str], status: Callable[[], Any], portal: Portal, directory: Path
) -> None:
    """`run_step` runs the script in a new session, and returns its output."""
    serials = []
    for _ in range(2):
        run_step("build")
        (target,) = status()["targets"]
        serials += asyncio.run(reserve_and_vanish(portal, target["name"]))
        while status()["sessions"]:
            time.sleep(0.1)
        output = run_step("teardown")
        assert all(f'"{disk}" is reserved' in output for disk in ("quorum", "data")), output
        left = status()
        assert left["targets"] == left["disks"] == left["problems"] == []
        assert not [*directory.iterdir()]
    assert len(set(serials)) == len(serials)
