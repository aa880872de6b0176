"""DRBD mirrors a disk between two servers, as in the manual. One loses power during writes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from pyiscsi_target.client import (
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
    discover,
)
from scripts.deb.runtime import runtime
from tests.kernel.debian.image import make_disks
from tests.kernel.debian.machines import NODES, node, switch
from tests.kernel.guest import accelerator
from tests.support.servers.server import ROOT
from tests.support.storage.images import MIB, sparse_image
from tests.support.system.process import tool

pytestmark = [pytest.mark.hosts, pytest.mark.slow, pytest.mark.timeout(1800)]

EXAMPLE = ROOT / "examples" / "two-machines"
HOST = Initiator("iqn.2026-11.lab.example:host")
KEY = 0xA
BLOCKS = 16  # each is overwritten repeatedly
ACKNOWLEDGEMENTS = 300  # before the power is cut

# The steps in the manual, without Pacemaker
START_DRBD = """set -e
modprobe drbd
sed '/fencing /d; /handlers {/,/}/d' /root/iscsi.res > /etc/drbd.d/iscsi.res
drbdadm create-md iscsi
drbdadm up iscsi
"""
FILL = """set -e
drbdadm -- --clear-bitmap new-current-uuid iscsi/0
drbdadm primary iscsi
mkfs.ext4 -q /dev/drbd0
mount /dev/drbd0 /srv/iscsi
cd /srv/iscsi
moving="--moves --portal 192.0.2.20:3260"
pyiscsi-target init config.toml $moving --disk data.img=16MiB --allow 192.0.2.0/24
chown -R iscsi: /srv/iscsi
pyiscsi-target systemd /srv/iscsi/config.toml > /run/unit
cd /
umount /srv/iscsi
drbdadm secondary iscsi
"""
UNIT = "/etc/systemd/system/pyiscsi-target.service"


def test_a_power_cut_loses_nothing(tmp_path):
    """Acknowledged writes, reservations and identifiers all survive."""
    tool("micromamba")
    python = runtime("amd64") / "prefix"
    disks = tmp_path / "disks"
    disks.mkdir()
    scenario, package = Path(__file__).parent / "two_machines", ROOT / "pyiscsi_target"
    make_disks(disks, scenario, ("drbd-utils", "libffi8"), EXAMPLE, python, package)
    how = accelerator(disks / "kernel")
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        port = stack.enter_context(switch(tmp_path, 3260, cards=2))

        def start(name):
            mirror = sparse_image(tmp_path / f"{name}.img", 64 * MIB)
            drive = f"file={mirror},format=raw,if=virtio,cache=unsafe"
            guest = stack.enter_context(node(disks, tmp_path, name, how, "-drive", drive, cards=2))
            guest.run(START_DRBD)
            return guest

        first, second = pool.map(start, NODES)
        first.run(FILL)
        unit = first.run("cat /run/unit")
        for guest in (first, second):
            guest.run(f"cat > {UNIT} <<'END'\n{unit}\nEND\nsystemctl daemon-reload")
        first.run("/root/by-hand start")
        asyncio.run(cut_power(Portal("127.0.0.1", port), first, second))


async def cut_power(portal, first, second):
    (target,) = await discover(portal, HOST)
    acknowledged = [0] * BLOCKS  # the last number in each block
    enough = asyncio.Event()

    async def write(session, block):
        while True:
            await session.write(0, block, content(acknowledged[block] + 1))
            acknowledged[block] += 1
            if sum(acknowledged) >= ACKNOWLEDGEMENTS:
                enough.set()

    session = await Session.connect(portal, target.name, HOST)
    await session.ready(0)
    before = await identity(session)
    reservations = Reservations(session, 0)
    await reservations.register(KEY)
    await reservations.reserve(KEY, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
    writing = [asyncio.create_task(write(session, block)) for block in range(BLOCKS)]
    await enough.wait()
    first.console.kill()
    for task in writing:
        task.cancel()
    await asyncio.gather(*writing, return_exceptions=True)
    session.drop()

    second.run("/root/by-hand start")
    async with Session.connect(portal, target.name, HOST) as session:
        await session.ready(0)
        for block, number in enumerate(acknowledged):  # the next write may have arrived, too
            assert await session.read(0, block, 1) in (content(number), content(number + 1))
        assert await identity(session) == before
        held = await Reservations(session, 0).read_reservation()
        assert held is not None
        assert held.key == KEY
        await session.write(0, 0, content(0))


def content(number):
    return number.to_bytes(4, "big") * 128


async def identity(session):
    return [await session.vital_product_data(0, page) for page in (0x80, 0x83)]
