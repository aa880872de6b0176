"""The reader's two terminals and two nodes. They need a private network."""

import asyncio
import contextlib
import os
import sys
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
from tests.support.system.network import ip
from tests.support.system.process import Child, run_tool

SERVER = "192.168.1.10"
NODES = {"node1": "192.168.1.11", "node2": "192.168.1.12", "node3": "192.168.1.13"}
TARGET = "iqn.2026-11.lab.example:cluster"
WINDOWS_ISID = bytes.fromhex("400001370000")
TIMEOUT_S = 300  # per step, on a busy machine


def create_network():
    """Give this thread's namespace the server's address, and let the nodes send from theirs."""
    ip(f"address add {SERVER}/24 dev lo")  # on loopback, this makes the whole network local


class Terminals:
    """One terminal for the server, and one that keeps its directory and exported variables."""

    def __init__(self, home):
        self._server: Child | None = None
        self._env = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        (home / ".shell").write_text("cd\n", encoding="utf-8")

    async def run(self, commands):
        """Return the output of a block. Meanwhile, the nodes keep responding to pings."""
        if commands.startswith("pyiscsi-target serve"):
            return await asyncio.to_thread(self._serve, commands.strip())
        return await asyncio.to_thread(self._run, commands)

    def _run(self, commands):
        save = "{ export -p; printf 'cd %q' \"$PWD\"; } >~/.shell"
        script = f"exec 2>&1; . ~/.shell\n{commands}{save}"
        shell = ["bash", "-eo", "pipefail", "-c", script]
        return run_tool(shell, env=self._env, timeout_s=TIMEOUT_S).stdout

    def _serve(self, command):
        script = f". ~/.shell; exec {command}"
        self._server = Child(["bash", "-c", script], env=self._env, merge=True)
        for line in ("event=ready", "event=web ", "^Web UI"):
            self._server.wait_for_line(line, timeout_s=TIMEOUT_S)
        return "\n".join(line for line in self._server.lines if not line.startswith("time="))

    def close(self):
        if self._server is not None:
            self._server.stop()


class Nodes:
    """Simulated Windows nodes, which do what the chapters ask of the real ones."""

    def __init__(self, secret_file):
        self._secret_file = secret_file
        self._sessions: list[Session] = []

    async def perform(self, action):
        actions = {
            "connect": self._connect,
            "disconnect": self._disconnect,
            "reserve": self._reserve,
            "intrude": self._intrude,
        }
        await actions[action]()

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
        credentials = None
        if self._secret_file.exists():
            credentials = Credentials("initiator", self._secret_file.read_bytes().strip())
        name = f"iqn.1991-05.com.microsoft:{node}.lab.example"
        initiator = Initiator(name, WINDOWS_ISID, credentials)
        # The client cannot choose its source address, but the route can.
        route = f"route replace local {SERVER} dev lo table local src"
        ip(f"{route} {NODES[node]}")
        try:
            return await Session.connect(Portal(SERVER), TARGET, initiator, timeout_s=TIMEOUT_S)
        finally:
            ip(f"{route} {SERVER}")
