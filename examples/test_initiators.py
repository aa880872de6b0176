"""Initiator tests that need no root or setup. Run: pytest examples/test_initiators.py"""

import asyncio
import subprocess

from pyiscsi_target import Target
from pyiscsi_target.client import Reservations, Session, parse_url


def test_qemu_reads_what_it_has_written(iscsi_target: Target) -> None:
    for command in ("write -P 7 1M 64k", "read -P 7 1M 64k"):
        subprocess.run(["qemu-io", "-f", "raw", "-c", command, iscsi_target.url], check=True)


async def register(url: str, key: int) -> None:
    """Register a key, as a cluster node does. Replace this with the tool under test."""
    disk = parse_url(url)
    async with Session.connect(disk.portal, disk.target) as session:
        await session.ready(0)
        await Reservations(session, 0).register(key)


def test_a_node_stays_registered_after_its_logout(iscsi_target: Target) -> None:
    asyncio.run(register(iscsi_target.url, key=0xA))
    (disk,) = iscsi_target.reservations()
    assert [node["key"] for node in disk["registrations"]] == ["0x000000000000000a"]
