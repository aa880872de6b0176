"""Attack a server process while a correct client uses it, and measure its memory."""

import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.protocol.peer import Address, Peer
from tests.support.scenarios.verifying_client import PATIENCE_S, VerifyingClient, verifying_client
from tests.support.servers.server import ROOT, TARGET, Server, Setup, serving
from tests.support.storage.images import MIB
from tests.support.system.meter import peak_resident_bytes, reset_peak, resident_bytes

LIMIT_BYTES = 64 * MIB
# What a process needs besides the data in transit: buffers for reuse, PDUs, fragmentation.
SLACK_BYTES = 48 * MIB
DISK_BYTES = 256 * MIB
BAD_LUN = 1  # the correct client uses LUN 0, which attackers cannot access
SLOW_LUN = 2
LARGEST_SEGMENT_LENGTH = (1 << 24) - 1  # the most that a config allows
ATTACKING_HOSTS = 8  # each with its own address and name
SETUP = Setup(
    {
        "good": {"path": "good.img", "size": DISK_BYTES},
        "bad": {"path": "bad.img", "size": DISK_BYTES},
        "slow": {"path": "delay:20ms:slow.img", "size": DISK_BYTES},
    },
    target={
        "limits": {"max_recv_data_segment_length": LARGEST_SEGMENT_LENGTH},
        "initiators": [
            {"name": "*:good*", "luns": {0: "good"}},
            {"name": "*", "luns": {BAD_LUN: "bad", SLOW_LUN: "slow"}},
        ],
    },
    server={
        "memory_limit": LIMIT_BYTES,
        "max_connections": 400,
        "web": "127.0.0.1:0",
    },
)
FAULTS = r"Traceback|internal_error|level=(error|critical)"


@dataclass(frozen=True)
class AttackTarget:
    """The addresses and the state directory of the server."""

    address: Address
    web: Address
    state_dir: Path


class Attacker:
    """What an attack needs: connections to the server, and a seeded random source."""

    def __init__(self, target: AttackTarget, seed: int) -> None:
        self.target = target
        self.random = random.Random(seed)
        self.peers: list[Peer] = []
        self.connections = 0
        self.sent_bytes = 0

    async def connect(self, *, receive_buffer: int | None = None) -> Peer:
        """Connect without logging in, from the next attacking host."""
        self.connections += 1
        number = self.connections
        host = number % ATTACKING_HOSTS
        peer = await Peer.connect(
            self.target.address, source=f"127.0.0.{10 + host}", receive_buffer=receive_buffer
        )
        peer.initiator = f"iqn.2026-11.example.test:host{host}"
        peer.isid = b"\x80" + number.to_bytes(5)
        self.peers.append(peer)
        return peer

    async def log_in(self, *, receive_buffer: int | None = None, **login: Any) -> Peer:
        """Log in, and clear the unit attentions of the attacked disk."""
        peer = await self.connect(receive_buffer=receive_buffer)
        await peer.log_in(**login)
        while (await peer.command(bytes(6), lun=BAD_LUN)).status:
            pass
        return peer

    def close(self) -> None:
        """Close all connections."""
        for peer in self.peers:
            self.sent_bytes += peer.sent_bytes
            peer.close()
        self.peers.clear()


async def newcomer(target: AttackTarget) -> None:
    """Log in as a new initiator, and read."""
    initiator = Initiator(name="iqn.2026-11.example.test:good-newcomer")
    portal = Portal(*target.address)
    async with Session.connect(portal, TARGET, initiator, timeout_s=PATIENCE_S) as session:
        await session.ready(0)
        await session.read(0, 0, 8)


def _target_of(server: Server, directory: Path) -> AttackTarget:
    host, _, port = server.web().rpartition(":")
    return AttackTarget(server.address, (host, int(port)), directory / "state")


@dataclass
class Outcome:
    """The effect of the attack on the client and on the server's memory."""

    good: VerifyingClient
    grown_bytes: int = 0


@contextlib.asynccontextmanager
async def server_under_attack(
    directory: Path, command: Sequence[str] = ()
) -> AsyncIterator[tuple[AttackTarget, Outcome]]:
    """Run a server to attack. At the end, check the client, the log and the memory."""
    with serving(SETUP, directory, command=command, source=ROOT) as process:
        pid = process.process.pid
        async with verifying_client(process.address) as good:
            await good.wait_for_commands(20)
            outcome = Outcome(good)
            good.latencies_s.clear()
            reset_peak(pid)
            before = resident_bytes(pid)
            yield _target_of(process, directory), outcome
            await good.wait_for_commands()
            outcome.grown_bytes = peak_resident_bytes(pid) - before
    assert not process.process.matches(FAULTS), process.process.output
    grown = outcome.grown_bytes
    assert grown < LIMIT_BYTES + SLACK_BYTES, (
        f"the server needs {grown / MIB:.0f} MiB more than before"
    )


@contextlib.asynccontextmanager
async def attacking(directory: Path, command: Sequence[str] = ()) -> AsyncIterator[Attacker]:
    """Run a server, and attack it in the event loop of the correct client."""
    async with server_under_attack(directory, command) as (target, _):
        attacker = Attacker(target, seed=1)
        try:
            yield attacker
        finally:
            attacker.close()
