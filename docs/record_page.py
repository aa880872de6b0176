"""Record page.png: the web UI of a two-node cluster, shortly after a failover.

    .venv/bin/python docs/record_page.py

The server and its sessions are real, and the package's own client simulates the nodes. Everything
runs in private namespaces, so that the names and addresses do not depend on this machine. This
requires Linux, iproute2 and Chromium.
"""

import asyncio
import random
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from playwright.async_api import async_playwright

from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session

SERVER, URL = "192.0.2.10", "http://127.0.0.1:9860/"
TARGET = "iqn.2026-11.com.example:sql"
NODES = [f"iqn.1991-05.com.microsoft:sql{number}.example.com" for number in (1, 2)]
DISKS = {"quorum": ("1 GiB", 40), "data": ("2 GiB", 820), "logs": ("1 GiB", 260)}  # MiB to fill
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
MIB_BLOCKS = 2048
LOAD_S = 155  # on each node, so that filling the disks has left the five-minute graphs


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def write_config(directory: Path) -> Path:
    luns = ", ".join(f'{lun} = "{name}"' for lun, name in enumerate(DISKS))
    lines = ["[server]", f'portals = ["{SERVER}:3260"]', 'web = "127.0.0.1:9860"']
    lines += ['state_dir = "state"', 'backup_folder = "backups"']
    for name, (size, _) in DISKS.items():
        lines += [f"[disks.{name}]", f'path = "{name}.vhdx"', f'size = "{size}"']
    lines += [f'[targets."{TARGET}"]', f"luns = {{ {luns} }}", f"initiators = {NODES}"]
    config = directory / "config.toml"
    config.write_text("\n".join(lines), encoding="utf-8")
    return config


async def join(key: int) -> Session:
    """Log in as the node with this reservation key, from its own address, and register."""
    ip(f"route replace local {SERVER} dev lo table local src 192.0.2.{20 + key}")
    initiator = Initiator(NODES[key - 1], isid=bytes([0x40, 0, 1, 0x37, 0, key]))
    session = await Session.connect(Portal(SERVER), TARGET, initiator)
    for lun in range(len(DISKS)):
        await session.ready(lun)
        await session.capacity(lun)
        await Reservations(session, lun).register(key)
    return session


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
        )
        await asyncio.sleep(0.004)


@asynccontextmanager
async def cluster(directory: Path, load_s: float) -> AsyncIterator[None]:
    """Run a server whose second node has taken over, after `load_s` of I/O on each node."""
    socket.sethostname("storage1")
    ip("link set lo up")
    for address in (SERVER, "192.0.2.21", "192.0.2.22"):
        ip(f"address add {address}/32 dev lo")
    command = [sys.executable, "-m", "pyiscsi_target", "serve", str(write_config(directory))]
    with (directory / "log").open("w") as log:
        server = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
        try:
            while "event=ready" not in (directory / "log").read_text():
                assert server.returncode is None, (directory / "log").read_text()
                await asyncio.sleep(0.2)
            first, second = await join(1), await join(2)
            for lun, (_, used_mib) in enumerate(DISKS.values()):
                await Reservations(first, lun).reserve(1, TYPE)
                for mib in range(used_mib):
                    await first.write(lun, mib * MIB_BLOCKS, b"\xa5" * (1 << 20))
            await run_database(first, load_s)
            await first.write(0, 0, bytes(512))
            first.drop()
            await asyncio.sleep(6)
            for lun in range(len(DISKS)):
                await second.ready(lun)
                await Reservations(second, lun).preempt(2, 1, TYPE)
                await second.write(lun, 0, bytes(512))
            load = asyncio.create_task(run_database(second, 3600))
            first = await join(1)
            await asyncio.sleep(load_s)
            yield
            load.cancel()
        finally:
            server.kill()
            await server.wait()


async def record() -> None:
    with tempfile.TemporaryDirectory() as directory:
        async with cluster(Path(directory), LOAD_S), async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
            page = await browser.new_page(viewport={"width": 1280, "height": 1000})
            await page.goto(URL)
            await page.locator(".timeline:not(.live)").first.wait_for()
            failovers = page.get_by_role("region", name="Failovers")
            bottom = await failovers.evaluate("it => Math.ceil(it.getBoundingClientRect().bottom)")
            await page.set_viewport_size({"width": 1280, "height": bottom + 14})
            await page.wait_for_timeout(2000)
            await page.screenshot(path=Path(__file__).with_name("page.png"))
            await browser.close()


if __name__ == "__main__":
    if sys.argv[1:] == ["--isolated"]:
        asyncio.run(record())
    else:
        unshare = ["unshare", "--map-root-user", "--net", "--uts"]
        subprocess.run([*unshare, sys.executable, __file__, "--isolated"], check=True)
