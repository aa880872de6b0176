"""A target on a real socket whose responses the test controls, including invalid ones.

Each connection has its own `engine.Target`. With `silent` it does not respond, `script` responds in
its place, and `send_raw` sends raw bytes.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any, cast

from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.protocol.engine import TARGET_NAME, Policy, Target

PATIENCE_S = 10.0
Script = Callable[[bytes], bytes | None]  # received -> sent; None closes the connection


class FakeTarget:
    """A listening socket. `targets` and `transports` have one entry per connection."""

    def __init__(self, policy: Policy | None) -> None:
        self.policy = policy or Policy()
        self.script: Script | None = None
        self.silent = False
        self.swallowed_bytes = 0  # received while it was silent
        self.targets: list[Target] = []
        self.transports: list[asyncio.Transport] = []
        self.losses: list[Exception | None] = []  # how connections ended; None for FIN
        self.heard = asyncio.Event()  # set when data arrives or a connection ends
        self.portal = Portal("", 0)

    def send_raw(self, data: bytes) -> None:
        """Send bytes on the newest connection."""
        self.transports[-1].write(data)

    def flush(self) -> None:
        """Send what the engine of the newest connection has to send."""
        self.send_raw(self.targets[-1].sent())

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition is true. It is checked whenever data arrives."""
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                self.heard.clear()
                await self.heard.wait()


class _Served(asyncio.Protocol):
    def __init__(self, fake: FakeTarget) -> None:
        self._fake = fake
        self._target = Target(fake.policy)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._fake.targets.append(self._target)
        self._fake.transports.append(self._transport)

    def data_received(self, data: bytes) -> None:
        fake = self._fake
        if fake.script is not None:
            self._send(fake.script(data))
        elif fake.silent:
            fake.swallowed_bytes += len(data)
        else:
            self._send(self._target.feed(data))
            if self._target.closed:
                self._transport.close()
        fake.heard.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._fake.losses.append(exc)
        self._fake.heard.set()

    def _send(self, data: bytes | None) -> None:
        if data is None:
            self._transport.close()
        elif data:
            self._transport.write(data)


@contextlib.asynccontextmanager
async def fake_target(
    policy: Policy | None = None, *, host: str = "127.0.0.1"
) -> AsyncIterator[FakeTarget]:
    """Run a fake target on a free port during the block."""
    fake = FakeTarget(policy)
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: _Served(fake), host, 0)
    fake.portal = Portal(host, server.sockets[0].getsockname()[1])
    try:
        yield fake
    finally:
        server.close()
        for transport in fake.transports:
            transport.abort()
        await fake.until(lambda: len(fake.losses) == len(fake.transports))
        await server.wait_closed()


# Sessions with a fake target


async def connect(fake: FakeTarget, **fields: Any) -> Session:
    """Log in. `fields` are those of the Initiator."""
    return await Session.connect(fake.portal, TARGET_NAME, Initiator(**fields))


async def holding(fake: FakeTarget, **fields: Any) -> Session:
    """Log in to a target that does not answer commands."""
    session = await connect(fake, **fields)
    fake.targets[-1].held = True
    return session


async def all_held(fake: FakeTarget, count: int) -> None:
    """Wait until the target has this number of unanswered commands."""
    await fake.until(lambda: len(fake.targets[-1].commands) == count)
