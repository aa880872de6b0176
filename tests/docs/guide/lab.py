"""The reader's two terminals and two nodes. They need a private network."""

import asyncio
import contextlib
import os
import shlex
import sys
import tomllib
from pathlib import Path

from pyiscsi_target.client import (
    Credentials,
    Initiator,
    LoginRefused,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from tests.docs.guide import fork_server
from tests.docs.guide.chapters import SERVE
from tests.support.system.network import ip
from tests.support.system.process import Child, child, run_tool

SERVER = "192.168.1.10"
NODES = {"node1": "192.168.1.11", "node2": "192.168.1.12", "node3": "192.168.1.13"}
TARGET = "iqn.2026-11.lab.example:cluster"
WINDOWS_ISID = bytes.fromhex("400001370000")
DEVICE_IDENTIFICATION = 0x83
SERIAL_NUMBER = 0x80
TIMEOUT_S = 300  # per step, on a busy machine


def create_network():
    """Give this thread's namespace the server's address, and let the nodes send from theirs."""
    ip(f"address add {SERVER}/24 dev lo")  # on loopback, this makes the whole network local
    ip("address add 192.168.2.10/24 dev lo")  # a management network


@contextlib.contextmanager
def forked_commands(directory):
    """Put a faster `pyiscsi-target` on PATH. Servers still start as ordinary processes."""
    directory.mkdir()
    arguments = [fork_server.__file__, str(directory / "socket")]
    client = shlex.join([sys.executable, "-IS", *arguments])
    program = directory / "pyiscsi-target"
    program.write_text(f'#!/bin/sh\nexec {client} "$0" "$@"\n', encoding="utf-8")
    program.chmod(0o755)
    os.environ["PATH"] = f"{directory}:{os.environ['PATH']}"
    with child([sys.executable, *arguments], merge=True) as server:
        server.wait_for_line("listening", timeout_s=TIMEOUT_S)
        yield


class Lab:
    """The nodes, the server's terminal, and one that keeps its directory and exported variables."""

    def __init__(self, home):
        self.home = home
        self.directory = home / "iscsi"
        self.config = self.directory / "config.toml"
        self.nodes = Nodes(self.config)
        self._server: Child | None = None
        (home / ".shell").write_text("cd\n", encoding="utf-8")

    async def run(self, commands):
        """Return the output of a block. Meanwhile, the nodes keep responding to pings."""
        output = await asyncio.to_thread(self._run, SERVE.sub("", commands))
        if serve := SERVE.search(commands):
            output += await asyncio.to_thread(self._serve, serve[0])
        return output

    async def start(self):
        """Start the server of a finished lab, and then its nodes."""
        await self.run("cd ~/iscsi\npyiscsi-target serve")
        await self.nodes.perform("enter-secret")

    async def stop(self):
        await self.nodes.perform("disconnect")
        self._stop_server()

    def _run(self, commands):
        save = "{ export -p; printf 'cd %q' \"$PWD\"; } >~/.shell"
        script = f"exec 2>&1; . ~/.shell\n{commands}\n{save}"
        return run_tool(["bash", "-eo", "pipefail", "-c", script], timeout_s=TIMEOUT_S).stdout

    def _serve(self, command):
        self._stop_server()
        script = f". ~/.shell; exec {shlex.quote(str(Path(sys.executable).parent))}/{command}"
        self._server = Child(["bash", "-c", script], merge=True)
        for line in ("event=ready", "event=web ", "^Web UI"):
            self._server.wait_for_line(line, timeout_s=TIMEOUT_S)
        return "\n".join(line for line in self._server.lines if not line.startswith("time="))

    def _stop_server(self):
        if self._server is not None:
            self._server.stop()
            self._server = None


class Nodes:
    """Simulated Windows nodes, which keep their credentials until a page has them enter others."""

    def __init__(self, config):
        self._config = config
        self._credentials: dict[str, Credentials | None] = {}
        self._sessions: list[Session] = []

    async def perform(self, action):
        actions = {
            "connect": self._connect,
            "disconnect": self._disconnect,
            "enter-secret": self._enter_secret,
            "forget-secret": self._forget_secret,
            "rotate-secret": self._rotate_secret,
            "reserve": self._reserve,
            "intrude": self._intrude,
        }
        await actions[action]()

    async def write_labels(self):
        """Write a unique label to each disk. No backup contains it yet."""
        owner = self._sessions[0]
        for lun in await owner.report_luns():
            await owner.ready(lun)
            await owner.write(lun, 0, f"LUN {lun}".encode().ljust(512, b"\0"), fua=True)

    async def look_at_disks(self):
        """Log in again, and return the identity, size and label of each LUN that node1 sees."""
        await self._disconnect()
        await self._connect()
        session = self._sessions[0]
        disks = {}
        for lun in await session.report_luns():
            await session.ready(lun)
            disks[lun] = (
                await session.vital_product_data(lun, SERIAL_NUMBER),
                await session.vital_product_data(lun, DEVICE_IDENTIFICATION),
                (await session.capacity(lun)).block_count,
                (await session.read(lun, 0, 1)).rstrip(b"\0"),
            )
        return disks

    async def _enter_secret(self):
        await self._disconnect()
        self._credentials = {node: self._newest_credentials(node) for node in NODES}
        await self._connect()

    async def _forget_secret(self):
        await self._disconnect()
        self._credentials = {}
        await self._connect()

    async def _rotate_secret(self):
        """Enter the new secret, while the old one must still work."""
        await self.look_at_disks()
        await self._enter_secret()

    def _newest_credentials(self, node):
        target = tomllib.loads(self._config.read_text(encoding="utf-8"))["targets"][TARGET]
        chap = target.get("chap")
        for entry in target["initiators"]:
            if isinstance(entry, dict) and node in entry["name"]:
                chap = entry.get("chap", chap)
        if chap is None:
            return None
        if isinstance(chap, list):
            chap = max(chap, key=lambda account: account["user"])
        secret = (self._config.parent / chap["secret_file"]).read_bytes().strip()
        return Credentials(chap["user"], secret)

    async def _connect(self):
        for node in ("node1", "node2"):
            self._sessions.append(await self._log_in(node))

    async def _disconnect(self):
        while self._sessions:
            await self._sessions.pop().logout()

    async def _reserve(self):
        owner = self._sessions[0]
        key = 1
        for lun in (0, 1):
            await owner.ready(lun)
            reservations = Reservations(owner, lun)
            await reservations.register(key)
            await reservations.reserve(key, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)

    async def _intrude(self):
        with contextlib.suppress(LoginRefused):
            await self._log_in("node3")
            raise AssertionError("node3 was never allowed, but has logged in")

    async def _log_in(self, node):
        name = f"iqn.1991-05.com.microsoft:{node}.lab.example"
        initiator = Initiator(name, WINDOWS_ISID, self._credentials.get(node))
        # The client cannot choose its source address, but the route can.
        route = f"route replace local {SERVER} dev lo table local src"
        ip(f"{route} {NODES[node]}")
        try:
            return await Session.connect(Portal(SERVER), TARGET, initiator, timeout_s=TIMEOUT_S)
        finally:
            ip(f"{route} {SERVER}")
