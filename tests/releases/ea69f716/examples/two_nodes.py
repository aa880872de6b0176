"""Simulate a failover: node a reserves a disk and loses power, and node b takes over.

This overwrites the first block of the LUN.
Usage: python examples/two_nodes.py iscsi://HOST[:PORT]/TARGET[/LUN]
"""

import asyncio
import sys

from pyiscsi_target.client import (
    CommandFailed,
    Initiator,
    Reservations,
    ReservationType,
    Session,
    parse_url,
)

TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


async def main(url: str) -> None:
    disk = parse_url(url)
    lun = disk.lun or 0
    a, b = (Initiator(f"iqn.2026-11.lab.example:{name}", isid=b"\x80\0\0\0\0\1") for name in "ab")
    async with (
        Session.connect(disk.portal, disk.target, a) as first,
        Session.connect(disk.portal, disk.target, b) as second,
    ):
        for node in (first, second):
            await node.ready(lun)  # clears a new session's unit attentions
        block = bytes((await first.capacity(lun)).block_size)
        await Reservations(first, lun).register(0xA)
        await Reservations(first, lun).reserve(0xA, TYPE)
        await first.write(lun, 0, block, fua=True)
        try:
            await second.write(lun, 0, block)
        except CommandFailed as error:
            print("b, not registered:", error)

        first.drop()  # simulates a power loss: a TCP reset without a logout
        await Reservations(second, lun).register(0xB)
        await Reservations(second, lun).preempt(0xB, 0xA, TYPE)
        await second.write(lun, 0, block)
        print("b is the holder:", await Reservations(second, lun).read_reservation())

        await first.reconnect()  # same name and ISID, and therefore the same nexus
        attentions = await first.ready(lun)
        print("a, unit attentions:", [f"{asc:02X}h/{ascq:02X}h" for asc, ascq in attentions])
        await Reservations(second, lun).clear(0xB)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
