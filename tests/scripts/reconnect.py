"""Log in to a portal as a Windows host that only reconnects, and write to LUN 0."""

import asyncio
import sys

from pyiscsi_target.client import Initiator, Portal, Session


async def main(portal):
    host, _, port = portal.rpartition(":")
    node = Initiator("iqn.1991-05.com.microsoft:tests", isid=bytes.fromhex("400001370000"))
    target = "iqn.2026-11.org.pyiscsi-target:proof"
    async with Session.connect(Portal(host, int(port)), target, node) as session:
        await session.ready(0)
        await session.capacity(0)
        await session.write(0, 8, await session.read(0, 8, 1))
        await session.read(0, 0, 1)  # too late to be reported


asyncio.run(main(sys.argv[1]))
