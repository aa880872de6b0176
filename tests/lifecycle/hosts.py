"""Two initiators, and the data that they write."""

import contextlib
import struct
from collections.abc import Iterable

from pyiscsi_target.client import (
    CommandFailed,
    Initiator,
    Reservations,
    ReservationType,
    Session,
    Status,
)
from pyiscsi_target.storage.base import BackingStore
from tests.lifecycle.drives import MIB
from tests.lifecycle.lab import Lab, View
from tests.lifecycle.processes import TIMEOUT_S, require

BLOCK_BYTES = 4096
SECTORS = BLOCK_BYTES // 512
OWNER, RIVAL = "iqn.2026-11.example.test:node1", "iqn.2026-11.example.test:node2"

Content = tuple[int, ...]
"""For each block, the number that fills it. Zeros at the end are omitted, so a resize keeps it."""


def trimmed(blocks: Iterable[int]) -> Content:
    content = [*blocks]
    while content and not content[-1]:
        content.pop()
    return tuple(content)


def overwritten(content: Content, start: int, blocks: Content) -> Content:
    padded = content + (0,) * (start - len(content))
    return trimmed(padded[:start] + blocks + padded[start + len(blocks) :])


def encode(blocks: Content) -> bytes:
    return b"".join(block.to_bytes(8) * (BLOCK_BYTES // 8) for block in blocks)


def decode(data: bytes) -> Content:
    """Return the number in each block, or -1 for a block that no host has written."""
    blocks = (data[start : start + BLOCK_BYTES] for start in range(0, len(data), BLOCK_BYTES))
    return tuple(int.from_bytes(one[:8]) if one[8:] == one[:-8] else -1 for one in blocks)


async def content_of(store: BackingStore) -> Content:
    async with store:
        data = bytearray(store.size_bytes)
        await store.read(0, memoryview(data))
    return trimmed(decode(bytes(data)))


class Unit:
    """A disk as one host sees it."""

    def __init__(self, session: Session, lun: int) -> None:
        self._session, self._lun = session, lun

    async def _retried(self, call, *arguments, **options):
        """Repeat a command after each unit attention, as an operating system does."""
        while True:
            try:
                return await call(*arguments, **options)
            except CommandFailed as error:
                if not (error.result.sense and error.result.sense.is_unit_attention):
                    raise

    async def read(self, start: int, count: int) -> Content:
        blocks: Content = ()
        for first in range(start, start + count, MIB // BLOCK_BYTES):
            sectors = min(MIB // BLOCK_BYTES, start + count - first) * SECTORS
            data = await self._retried(self._session.read, self._lun, first * SECTORS, sectors)
            blocks += decode(data)
        return blocks

    async def write(self, start: int, blocks: Content, *, fua: bool) -> None:
        for done in range(0, len(blocks), MIB // BLOCK_BYTES):
            data, lba = encode(blocks[done : done + MIB // BLOCK_BYTES]), (start + done) * SECTORS
            await self._retried(self._session.write, self._lun, lba, data, fua=fua)
        if not fua:
            await self._retried(self._session.flush, self._lun)

    async def trim(self, start: int, count: int) -> None:
        cdb = struct.pack(">B6xHx", 0x42, 24)  # UNMAP
        ranges = struct.pack(">HH4xQI4x", 22, 16, start * SECTORS, count * SECTORS)
        await self._retried(self._session.good, "UNMAP", self._lun, cdb, data_out=ranges)
        await self._retried(self._session.flush, self._lun)

    async def reserve(self) -> None:
        reservations = Reservations(self._session, self._lun)
        await self._retried(reservations.register_and_ignore, 1, all_target_ports=True)
        await self._retried(reservations.clear, 1)
        await self._retried(reservations.register_and_ignore, 1, all_target_ports=True)
        kind = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
        await self._retried(reservations.reserve, 1, kind)

    async def require_fenced(self) -> None:
        try:
            await self.write(0, (1 << 62,), fua=True)
        except CommandFailed as error:
            require(is_conflict(error), "a fenced host gets a reservation conflict", error)
        else:
            require(False, "a fenced host cannot write")


def is_conflict(error: CommandFailed) -> bool:
    return error.result.status == Status.RESERVATION_CONFLICT


class Hosts:
    """Sessions that are opened on demand, and stay open."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._sessions: dict[tuple[str, str], Session] = {}

    async def unit(self, view: View, disk: str, host: str = OWNER) -> Unit | None:
        """Return None unless the disk is ready and mapped to a target that allows any host."""
        if not view.served.get(disk, {}).get("ready"):
            return None
        for mapping in view.disks[disk]["luns"]:
            target = view.config["targets"][mapping["target"]]
            is_open = "*" in target.get("initiators", ()) and target.get("enabled", True)
            if is_open and not any("chap" in key for key in target):
                return Unit(await self._session(mapping["target"], host), mapping["lun"])
        return None

    async def _session(self, target: str, host: str) -> Session:
        session = self._sessions.get((target, host))
        if session is None or session.closed:
            initiator = Initiator(host, isid=b"\x80\0\0\0\0\1")
            session = await Session.connect(
                self._lab.portal, target, initiator, timeout_s=TIMEOUT_S
            )
            self._sessions[target, host] = session
        return session

    async def disconnect(self, *, log_out: bool = True) -> None:
        while self._sessions:
            _, session = self._sessions.popitem()
            if log_out:
                with contextlib.suppress(Exception):  # the server may have closed the session
                    await session.logout()
            session.drop()
