"""The simulated cluster nodes, and the I_T nexuses that connect them to the target.

A nexus and its registrations outlive its sessions: it can lose its connection and reconnect with
the same name and ISID. Each nexus records the unit attentions that it receives.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Any

from ..client import Capacity, ClientError, Initiator, Portal, Reservations, Result, Session, Status
from ..client.answers import decode_capacity
from ..client.initiator import VALIDATOR_ISID
from . import requests
from .outcome import Failed
from .requests import Request
from .wording import Attention, describe_attentions

_ATTENTIONS_MAXIMUM = 16
_BUSY = frozenset({Status.BUSY, Status.TASK_SET_FULL})
_BUSY_RETRIES, _BUSY_PAUSE_S = 20, 0.1


def isid_of(node: int, path: int) -> bytes:
    """Return the ISID for a node and path, both numbered from 1.

    It has the random format (RFC 7143 section 11.12.5) but is the same in every run, so that a run
    can remove the registrations of an earlier run that was killed.
    """
    return VALIDATOR_ISID + bytes([node, path])


class RetryingSession(Session):
    """A session that retries a command after a unit attention or BUSY.

    Unit attentions are appended to `received`.
    """

    received: list[Attention]

    async def execute(self, lun: int, cdb: bytes, **options: Any) -> Result:
        """Like `Session.execute`, with retries. Raises Failed if unit attentions never stop."""
        attentions = busy = 0
        while True:
            result = await super().execute(lun, cdb, **options)
            sense = result.sense
            if sense is not None and sense.is_unit_attention:
                self.received.append(sense.code)
                attentions += 1
                if attentions == _ATTENTIONS_MAXIMUM:
                    seen = f"endless unit attentions: {describe_attentions([sense.code])}"
                    raise Failed(seen, "each unit attention only once")
            elif result.status in _BUSY and busy < _BUSY_RETRIES:
                busy += 1
                await asyncio.sleep(_BUSY_PAUSE_S)
            else:
                return result


class Nexus:
    """An initiator port and a target portal, with the session between them if there is one.

    Requests are sent to `lun`, and registrations use `key`.
    """

    def __init__(
        self,
        label: str,
        portal: Portal,
        target: str,
        initiator: Initiator,
        timeout_s: float,
        key: int = 0,
    ) -> None:
        self.label = label
        self.key = key
        self.portal = portal
        self.target = target
        self.initiator = initiator
        self.timeout_s = timeout_s
        self.lun = 0
        self.has_logged_in = False
        self.login_failure: ClientError | None = None  # the error of the most recent failed login
        self._received: list[Attention] = []
        self._session: RetryingSession | None = None

    def __str__(self) -> str:
        return self.label

    @property
    def session(self) -> RetryingSession:
        """The current session. Raises Failed if it is closed."""
        if self._session is None or self._session.closed:
            raise Failed(f"the session of {self} closed unexpectedly", "an open session")
        return self._session

    @property
    def reached(self) -> str:
        """The portal and its redirect address, if any, as text. Raises Failed if disconnected.

        A portal may redirect the login if several servers host the target (RFC 7143 section
        11.13.5).
        """
        there = self.session.connected_to
        return f"{self.portal}" + (f" (redirects to {there})" if there != self.portal else "")

    @property
    def connected(self) -> bool:
        """Whether the nexus has an open session."""
        return self._session is not None and not self._session.closed

    @property
    def reservations(self) -> Reservations:
        """The disk's persistent reservations. Raises Failed if the session is closed."""
        return Reservations(self.session, self.lun)

    async def connect(self) -> None:
        """Log in. If the target still has a session of this nexus, the new one replaces it.

        Raises ClientError.
        """
        session = RetryingSession(
            self.portal, self.target, self.initiator, timeout_s=self.timeout_s
        )
        session.received = self._received
        try:
            await session.reconnect()
        except ClientError as error:
            self.login_failure = error
            raise
        self._session = session
        self.has_logged_in = True

    def drop(self) -> None:
        """Drop the connection without a logout, as in a power failure."""
        if self._session is not None:
            self._session.drop()
            self._session = None

    async def log_out(self) -> None:
        """Log out, ignoring errors. The session is closed in any case."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def send(self, request: Request, *, lun: int | None = None) -> Result:
        """Send a request, retrying on a unit attention or BUSY. Raises ClientError, Failed."""
        return await self.session.execute(
            self.lun if lun is None else lun,
            request.cdb,
            data_out=request.data_out,
            read_length=request.read_length,
        )

    async def good(self, request: Request, *, lun: int | None = None) -> Result:
        """Send a request that must return GOOD. Raises ClientError, Failed."""
        result = await self.send(request, lun=lun)
        if not result.good:
            raise Failed(f"{request.name} by {self}: {result}", "GOOD")
        return result

    async def capacity(self) -> Capacity:
        """Send READ CAPACITY(16). Raises ClientError, Failed."""
        return decode_capacity((await self.good(requests.READ_CAPACITY_16)).data)

    async def take_attentions(self) -> list[Attention]:
        """Return the unit attentions since the last call, including those still pending.

        Raises ClientError, and Failed if the disk is not ready.
        """
        await self.good(requests.TEST_UNIT_READY)
        received = self._received[:]
        self._received.clear()
        return received


@dataclass(slots=True)
class Node:
    """A simulated cluster node. It uses its first nexus, unless a check needs a second path."""

    number: int
    initiator_name: str
    key: int
    nexuses: list[Nexus] = field(default_factory=list)

    @property
    def nexus(self) -> Nexus:
        """The node's first nexus."""
        return self.nexuses[0]

    def __str__(self) -> str:
        return f"node {self.number}"
