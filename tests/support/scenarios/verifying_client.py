"""A correct client that works during an attack, and checks the data that it reads.

A seed determines blocks and sizes. A model of the disk has the expected data.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Sequence

from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.servers.server import TARGET

KIB = 1024
BLOCK_LENGTH = 512
PATIENCE_S = 60.0


class VerifyingClient:
    """Writes and reads with one command at a time."""

    def __init__(self, session: Session, lun: int, lengths: Sequence[int], seed: int) -> None:
        self._session = session
        self._lun = lun
        self._lengths = lengths
        self._source = random.Random(seed)
        self._model = bytearray(4 * max(lengths))
        self._done = 0
        self._progress = asyncio.Condition()
        self.latencies_s: list[float] = []

    async def work(self) -> None:
        """Run until cancelled. Raises if data is wrong or the session is lost."""
        session, lun, model = self._session, self._lun, self._model
        await session.write(lun, 0, bytes(model))
        while True:
            length = self._source.choice(self._lengths)
            lba = self._source.randrange((len(model) - length) // BLOCK_LENGTH + 1)
            at = lba * BLOCK_LENGTH
            started_s = time.monotonic()
            if self._source.randrange(2):
                data = self._source.randbytes(length)
                await session.write(lun, lba, data)
                model[at : at + length] = data
            else:
                found = await session.read(lun, lba, length // BLOCK_LENGTH)
                assert found == model[at : at + length], f"wrong data at LBA {lba}"
            self.latencies_s.append(time.monotonic() - started_s)
            async with self._progress:
                self._done += 1
                self._progress.notify_all()

    async def wait_for_commands(self, commands: int = 50) -> None:
        """Wait until this many more commands have completed."""
        until = self._done + commands
        async with self._progress:
            await self._progress.wait_for(lambda: self._done >= until)


@contextlib.asynccontextmanager
async def verifying_client(
    address: tuple[str, int],
    *,
    lun: int = 0,
    lengths: Sequence[int] = (4 * KIB, 64 * KIB),
    seed: int = 1,
) -> AsyncIterator[VerifyingClient]:
    """Run a client during the block, which fails if data is wrong or the session is lost."""
    initiator = Initiator(name=f"iqn.2026-11.example.test:good{seed}")
    portal = Portal(*address)
    async with Session.connect(portal, TARGET, initiator, timeout_s=PATIENCE_S) as session:
        await session.ready(lun)
        client = VerifyingClient(session, lun, lengths, seed)
        async with asyncio.TaskGroup() as group:
            work = group.create_task(client.work())
            await client.wait_for_commands(1)
            yield client
            await client.wait_for_commands(1)
            assert not session.closed
            work.cancel()
