"""Record overview.png after a failover of a two-node cluster, and page.png after its recovery.

    .venv/bin/python docs/record_page.py

The server and its sessions are real, and the package's own client simulates the nodes. Everything
runs in private namespaces, so that the names, addresses and drives do not depend on this machine.
This requires Linux, iproute2, Chromium and the font Inter.
"""

import asyncio
import random
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from playwright.async_api import Locator, Page, async_playwright

from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session

NETWORKS, URL = ("192.168.1", "198.51.100"), "http://127.0.0.1:9860/"
DRIVES = {"/srv": "5G", "/mnt": "3G"}  # for the images and the backups
CONFIG = Path("/srv/config.toml")
PROGRAM = [sys.executable, "-m", "pyiscsi_target"]
TARGET = "iqn.2026-11.lab.example:cluster"
NODES = [f"iqn.1991-05.com.microsoft:node{number}.lab.example" for number in (1, 2)]
DISKS = {"quorum": ("512 MiB", 40), "data": ("2 GiB", 420), "logs": ("1 GiB", 160)}  # MiB to fill
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
MIB_BLOCKS = 2048
LOAD_S = 155  # on each node, so that filling the disks has left the five-minute graphs
WIDTH_PX = 1280


def run(command: str) -> None:
    subprocess.run(command.split(), check=True)


def write_config() -> None:
    luns = ", ".join(f'{lun} = "{name}"' for lun, name in enumerate(DISKS))
    lines = ["[server]", f"portals = {[f'{network}.10:3260' for network in NETWORKS]}"]
    lines += ['web = "127.0.0.1:9860"', 'state_dir = "state"']
    for name, (size, _) in DISKS.items():
        lines += [f"[disks.{name}]", f'path = "{name}.vhdx"', f'size = "{size}"']
    lines += [f'[targets."{TARGET}"]', f"luns = {{ {luns} }}", f"initiators = {NODES}"]
    lines += ["[backup_jobs.nightly]", 'destination = "/mnt/backups"', 'time = "02:00"']
    CONFIG.write_text("\n".join(lines), encoding="utf-8")


@asynccontextmanager
async def serving() -> AsyncIterator[None]:
    socket.sethostname("storage1")
    run("ip link set lo up")
    for network in NETWORKS:
        for host in (10, 11, 12):
            run(f"ip address add {network}.{host}/32 dev lo")
    for drive, size in DRIVES.items():
        run(f"mount -t tmpfs -o size={size},mode=755 tmpfs {drive}")
    write_config()
    log = CONFIG.with_name("log")
    with log.open("w") as file:
        server = await asyncio.create_subprocess_exec(
            *PROGRAM, "serve", CONFIG, stdout=file, stderr=file
        )
        try:
            while "event=ready" not in log.read_text():
                assert server.returncode is None, log.read_text()
                await asyncio.sleep(0.2)
            yield
        finally:
            server.terminate()
            await server.wait()


async def join(key: int) -> list[Session]:
    """Log in as the node with this reservation key, and register on a path in each network."""
    sessions = []
    for path, network in enumerate(NETWORKS):
        run(f"ip route replace local {network}.10 dev lo table local src {network}.{10 + key}")
        initiator = Initiator(NODES[key - 1], isid=bytes([0x40, 0, 1, 0x37, path, key]))
        sessions.append(await Session.connect(Portal(f"{network}.10"), TARGET, initiator))
        for lun in range(len(DISKS)):
            await sessions[-1].ready(lun)
            await sessions[-1].capacity(lun)
            await Reservations(sessions[-1], lun).register(key)
    return sessions


async def fill_disks(session: Session) -> None:
    """Reserve the disks for the first node, and give them data, a backup and a snapshot."""
    for lun, (_, used_mib) in enumerate(DISKS.values()):
        await session.ready(lun)
        await Reservations(session, lun).reserve(1, TYPE)
        for mib in range(used_mib):
            await session.write(lun, mib * MIB_BLOCKS, b"\xa5" * (1 << 20))
    for words in (
        ("backup", CONFIG, "/mnt/backups"),
        ("disk", "snapshot", CONFIG, "monday", "data"),
    ):
        await asyncio.to_thread(subprocess.run, [*PROGRAM, *words], check=True)
    for mib in range(100):
        await session.write(1, mib * MIB_BLOCKS, b"\x5a" * (1 << 20))


async def run_database(session: Session, duration_s: float) -> None:
    """Read and write data pages, and append to the log."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + duration_s
    while loop.time() < end_s:
        pages = [16 * random.randrange(4096) for _ in range(8)]
        await asyncio.gather(
            *(session.read(1, block, 16) for block in pages[:6]),
            *(session.write(1, block, random.randbytes(8192)) for block in pages[6:]),
            session.write(2, 0, random.randbytes(4096)),
            session.write(0, 0, bytes(512)),  # so that every failover interrupts writes
        )
        await asyncio.sleep(0.004)


async def take_over(session: Session) -> None:
    """Preempt the first node on every disk, as the second one."""
    for lun in range(len(DISKS)):
        await session.ready(lun)
        await Reservations(session, lun).preempt(2, 1, TYPE)
        await session.write(lun, 0, bytes(512))


async def save(page: Page, name: str, last: Locator) -> None:
    """Save the Overview down to the end of its `last` part."""
    await page.get_by_text("Loading…").first.wait_for(state="detached")
    bottom = await last.evaluate("it => Math.ceil(it.getBoundingClientRect().bottom)")
    await page.set_viewport_size({"width": WIDTH_PX, "height": bottom + 10})
    await page.wait_for_timeout(2000)
    await page.screenshot(path=Path(__file__).with_name(name))


async def record() -> None:
    async with serving(), async_playwright() as playwright:
        first, second = await join(1), await join(2)
        await fill_disks(first[0])
        await run_database(first[0], LOAD_S)
        for session in first:
            session.drop()
        await asyncio.sleep(6)
        await take_over(second[0])
        load = asyncio.create_task(run_database(second[0], 3600))
        await asyncio.sleep(LOAD_S)
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = await browser.new_page(viewport={"width": WIDTH_PX, "height": 1000})
        await page.goto(URL)
        await page.locator(".drive").first.wait_for()
        await save(page, "overview.png", page.locator(".timeline").first)
        first = await join(1)
        await page.locator(".alerts").wait_for(state="detached")
        await save(page, "page.png", page.get_by_role("region", name="Activity"))
        await browser.close()
        load.cancel()


if __name__ == "__main__":
    if sys.argv[1:] == ["--isolated"]:
        asyncio.run(record())
    else:
        subprocess.run(["fc-list", "--quiet", "Inter"], check=True)
        unshare = ["unshare", "--map-root-user", "--net", "--uts", "--mount"]
        subprocess.run([*unshare, sys.executable, __file__, "--isolated"], check=True)
