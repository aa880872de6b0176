"""A session: a single connection that carries commands to a target's logical units.

As the standard specifies, a command keeps running on the target after its caller has timed out or
been cancelled. It occupies its queue slot until the target responds.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from types import TracebackType
from typing import Any

from ..iscsi.constants import RESERVED_TAG, TaskManagement
from ..iscsi.initiator.connection import InitiatorConnection
from ..iscsi.initiator.events import AsyncMessageReceived
from ..iscsi.keys import Parameters
from ..iscsi.target.responses import Buffer
from ..scsi.task import TaskAttribute
from ..util.threads import result_of
from . import answers, cdbs
from .address import Portal
from .command import Command, aborted_by, name_of, queue_command
from .connection import Connection
from .errors import BadAnswer, ClientError, CommandFailed, ConnectionLost, TaskAborted
from .initiator import Initiator
from .login import log_in
from .lun import encode_lun
from .result import Result

TIMEOUT_S = 30.0
CLOSE_TIMEOUT_S = 5.0
MESSAGES_KEPT = 64
ATTENTIONS_MAXIMUM = 64  # a unit that reports more in a row will never become ready
_ALLOCATION_LENGTH = 4096  # bytes, enough for most responses
_ALLOCATION_LENGTH_MAXIMUM = 0xFFFF  # the largest allocation length of INQUIRY
_INQUIRY_LENGTH = 255  # bytes, the maximum that old targets accept

# Responses that mean that the task no longer exists (RFC 7143 section 11.6.1)
_DONE, _NO_SUCH_TASK = 0, 1


class Session:
    """A session with a single connection. Use `Session.connect` to create one.

    `execute` sends any command and returns its result, whatever the status. The methods for common
    commands raise CommandFailed unless the status is GOOD. A new session starts with pending unit
    attentions (29h, POWER ON or RESET), which `ready` clears and returns.

    Every call raises TimedOut after its `timeout_s`, which defaults to the session's, and
    ConnectionLost if the connection is closed. `reconnect` opens a new connection for the same I_T
    nexus.

    `messages` holds the most recent Asynchronous Messages (RFC 7143 section 11.9): event 1 requests
    a logout, and events 2 and 3 announce that the connection or session will be dropped. Each
    message is also passed to `on_message`.
    """

    def __init__(
        self, portal: Portal, target: str, initiator: Initiator, *, timeout_s: float = TIMEOUT_S
    ) -> None:
        """Create a session that is not connected yet. See `connect`."""
        self.initiator = initiator
        self.portal = portal
        self.target = target
        self.timeout_s = timeout_s
        self.messages: deque[AsyncMessageReceived] = deque(maxlen=MESSAGES_KEPT)
        self.on_message: Callable[[AsyncMessageReceived], None] | None = None
        self._block_sizes: dict[int, int] = {}
        self._connection: Connection | None = None

    # Connecting and closing

    @classmethod
    def connect(
        cls,
        portal: Portal,
        target: str,
        initiator: Initiator | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
    ) -> Connecting:
        """Log in: `session = await Session.connect(...)`, or `async with Session.connect(...) as`.

        The second form logs out at the end of the block. The login follows redirects. `timeout_s`
        applies to the login and becomes the session's default timeout.

        Raises LoginRefused, and ConnectionLost if the target is unreachable, does not respond in
        time or fails mutual CHAP.
        """
        return Connecting(cls(portal, target, initiator or Initiator(), timeout_s=timeout_s))

    async def reconnect(self) -> None:
        """Log in again as the same I_T nexus, with the same name and ISID.

        If the old session still exists, the target closes it (session reinstatement, RFC 7143
        section 6.3.5), and pending calls raise ConnectionLost. Raises the same errors as `connect`,
        in which case the old connection is left unchanged.
        """
        connection = await log_in(
            self.portal, self.target, self.initiator, self._record_message, self.timeout_s
        )
        if self._connection is not None:
            self._connection.end("replaced by a new login of the same nexus")
        self._connection = connection
        self._block_sizes.clear()

    async def logout(self) -> None:
        """Log out and close the connection. Pending calls raise ConnectionLost.

        Raises ConnectionLost, TimedOut, and ClientError if the target refuses. The connection is
        closed in every case.
        """
        connection = self._connected
        try:
            _, answer = connection.send(InitiatorConnection.logout)
            event = await connection.wait(answer, "Logout", self.timeout_s)
            if event.response:
                raise ClientError(f"{connection.portal}: logout refused, code {event.response}")
        finally:
            connection.end("logged out")
        await connection.gone.wait()

    def drop(self) -> None:
        """Drop the connection as in a power failure: send RST, without a logout."""
        if self._connection is not None:
            self._connection.cut("dropped by the initiator")

    @property
    def closed(self) -> bool:
        """Whether the connection is closed."""
        return self._connection is None or self._connection.closed

    async def wait_closed(self) -> None:
        """Wait until the connection is closed, without a timeout."""
        if self._connection is not None:
            await self._connection.gone.wait()

    @property
    def connected_to(self) -> Portal:
        """The portal of the connection. It differs from `portal` after a redirection."""
        return self._connected.portal

    @property
    def parameters(self) -> Parameters:
        """The negotiated parameters (RFC 7143 section 13)."""
        return self._connected.engine.parameters

    @property
    def declared(self) -> dict[str, str]:
        """The keys that the target declared at login, such as TargetPortalGroupTag."""
        return self._connected.engine.login.declared

    @property
    def tsih(self) -> int:
        """The target session identifying handle."""
        return self._connected.engine.tsih

    async def close(self) -> None:
        """Log out if the session is still connected, and close the connection. Never raises."""
        connection = self._connection
        if connection is None:
            return
        try:
            if not connection.closed:
                _, answer = connection.send(InitiatorConnection.logout)
                await connection.wait(answer, "Logout", min(self.timeout_s, CLOSE_TIMEOUT_S))
        except ClientError:
            pass  # the connection is closed anyway
        finally:
            connection.end("closed by the initiator")
        await connection.gone.wait()

    @property
    def _connected(self) -> Connection:
        if self._connection is None:
            raise ConnectionLost(self.portal, "not connected yet")
        return self._connection

    def _record_message(self, message: AsyncMessageReceived) -> None:
        self.messages.append(message)
        if self.on_message is not None:
            self.on_message(message)

    # Sending any command

    def submit(
        self,
        lun: int,
        cdb: bytes,
        *,
        data_out: Buffer = b"",
        read_length: int = 0,
        attribute: int = TaskAttribute.SIMPLE,
        immediate: bool = False,
    ) -> Command:
        """Send a command without waiting for the response.

        The command either sends `data_out` or receives up to `read_length` bytes. It is queued
        while the target's command window is closed, unless it is `immediate` (RFC 7143 section
        4.2.2.1). Unlike `execute`, this does not limit the number of pending commands. Raises
        ConnectionLost, and ValueError if both `data_out` and `read_length` are given.
        """
        queue = queue_command(lun, cdb, data_out, read_length, attribute, immediate=immediate)
        connection = self._connected
        return Command(connection, *connection.send(queue), lun, self.timeout_s)

    async def execute(
        self,
        lun: int,
        cdb: bytes,
        *,
        data_out: Buffer = b"",
        read_length: int = 0,
        attribute: int = TaskAttribute.SIMPLE,
        timeout_s: float | None = None,
    ) -> Result:
        """Send a command and return its result, whatever the status.

        Waits first if `Initiator.queue_depth` commands are already pending. Cancelling the caller
        does not abort the command on the target. Raises ConnectionLost, RequestRejected,
        TaskAborted, TimedOut, and ValueError like `submit`.
        """
        connection = self._connected
        queue = queue_command(lun, cdb, data_out, read_length, attribute)
        within_s = self.timeout_s if timeout_s is None else timeout_s
        try:
            async with asyncio.timeout(within_s):
                answer = await connection.send_when_ready(queue)
                return Result.of(await result_of(answer))
        except TimeoutError:
            raise connection.timed_out(name_of(lun), within_s) from None

    async def task_management(
        self, function: TaskManagement, lun: int = 0, tag: int = RESERVED_TAG
    ) -> int:
        """Send a task management request. Return the response, 0 for success.

        ABORT TASK and QUERY TASK need the `Command.tag` of their task. This session's commands that
        the function aborts get no response and raise TaskAborted. Raises ConnectionLost,
        RequestRejected, TimedOut. See RFC 7143 section 11.6.1 for the response codes.
        """
        connection = self._connected
        raw_lun = encode_lun(lun)
        ended = aborted_by(function, connection.engine, raw_lun, tag)
        _, answer = connection.send(lambda engine: engine.task_management(function, raw_lun, tag))
        response = (await connection.wait(answer, function.name, self.timeout_s)).response
        if response in (_DONE, _NO_SUCH_TASK):
            for command in ended:
                connection.abandon(command, TaskAborted(f"aborted by {function.name}"))
        return int(response)

    async def ping(self) -> None:
        """Send a NOP-Out and wait for the NOP-In.

        Raises ConnectionLost, RequestRejected, TimedOut.
        """
        connection = self._connected
        _, answer = connection.send(InitiatorConnection.nop_out)
        await connection.wait(answer, "a ping", self.timeout_s)

    # Common commands. Each raises CommandFailed unless GOOD, and the errors of `execute`.

    async def good(
        self,
        name: str,
        lun: int,
        cdb: bytes,
        *,
        data_out: Buffer = b"",
        read_length: int = 0,
        attribute: int = TaskAttribute.SIMPLE,
    ) -> bytes:
        """Send a command that must return GOOD, and return its data-in.

        Raises CommandFailed, whose message includes `name`, and the errors of `execute`.
        """
        result = await self.execute(
            lun, cdb, data_out=data_out, read_length=read_length, attribute=attribute
        )
        if not result.good:
            raise CommandFailed(name, lun, result)
        return result.data

    async def good_whole(
        self,
        name: str,
        lun: int,
        cdb: Callable[[int], bytes],
        length_of: Callable[[bytes], int],
        *,
        attribute: int = TaskAttribute.SIMPLE,
    ) -> bytes:
        """Like `good`, but retry with a larger buffer if the data reports that it was truncated.

        `cdb` builds the command for an allocation length, and `length_of` extracts the full length
        from the data. Raises BadAnswer if the data is still incomplete.
        """
        length = _ALLOCATION_LENGTH
        data = await self.good(name, lun, cdb(length), read_length=length, attribute=attribute)
        if length_of(data) > length:
            length = min(length_of(data), _ALLOCATION_LENGTH_MAXIMUM)
            data = await self.good(name, lun, cdb(length), read_length=length, attribute=attribute)
        if length_of(data) > len(data):
            raise BadAnswer(f"{name}: received {len(data)} of {length_of(data)} bytes")
        return data[: length_of(data)]

    async def ready(self, lun: int) -> list[tuple[int, int]]:
        """Send TEST UNIT READY until it is GOOD. Return the unit attentions as (ASC, ASCQ).

        Raises CommandFailed for any other error.
        """
        seen: list[tuple[int, int]] = []
        while True:
            result = await self.execute(lun, cdbs.test_unit_ready())
            if result.good:
                return seen
            sense = result.sense
            if sense is None or not sense.is_unit_attention or len(seen) == ATTENTIONS_MAXIMUM:
                raise CommandFailed("TEST UNIT READY", lun, result)
            seen.append(sense.code)

    async def report_luns(self) -> list[int]:
        """Return the LUNs that this nexus can use (REPORT LUNS)."""
        raw = await self.good_whole("REPORT LUNS", 0, cdbs.report_luns, answers.lun_list_length)
        return answers.decode_luns(raw)

    async def inquiry(self, lun: int) -> bytes:
        """Return standard INQUIRY data, at least 36 bytes (SPC-5 clause 6.6.2)."""
        length = _INQUIRY_LENGTH
        data = await self.good("INQUIRY", lun, cdbs.inquiry(length), read_length=length)
        return data[: answers.inquiry_length(data)]

    async def vital_product_data(self, lun: int, page: int) -> bytes:
        """Return a vital product data page with its header (SPC-5 clause 7.7)."""
        return await self.good_whole(
            f"INQUIRY page {page:02X}h",
            lun,
            lambda length: cdbs.inquiry(length, page),
            lambda raw: answers.page_length(raw, page),
        )

    async def capacity(self, lun: int) -> answers.Capacity:
        """Send READ CAPACITY(16), and cache the block size for `read` and `write`."""
        length = answers.CAPACITY_LENGTH
        cdb = cdbs.read_capacity_16(length)
        raw = await self.good("READ CAPACITY(16)", lun, cdb, read_length=length)
        capacity = answers.decode_capacity(raw)
        self._block_sizes[lun] = capacity.block_size
        return capacity

    async def read(self, lun: int, lba: int, block_count: int) -> bytes:
        """Read blocks with one READ(16). Raises BadAnswer if the target sends fewer."""
        length = block_count * await self._block_size(lun)
        cdb = cdbs.read_16(lba, block_count)
        data = await self.good("READ(16)", lun, cdb, read_length=length)
        if len(data) != length:
            raise BadAnswer(f"READ(16): {len(data)} bytes instead of {length}")
        return data

    async def write(self, lun: int, lba: int, data: Buffer, *, fua: bool = False) -> None:
        """Write blocks with one WRITE(16). With `fua`, they are on the medium when it returns.

        Raises ValueError if the last block is not complete.
        """
        block_size = await self._block_size(lun)
        if len(data) % block_size:
            raise ValueError(
                f"{len(data)} bytes is not a multiple of the block size ({block_size})"
            )
        cdb = cdbs.write_16(lba, len(data) // block_size, fua=fua)
        await self.good("WRITE(16)", lun, cdb, data_out=data)

    async def flush(self, lun: int) -> None:
        """Send SYNCHRONIZE CACHE(10), which flushes all written data to the medium."""
        await self.good("SYNCHRONIZE CACHE(10)", lun, cdbs.synchronize_cache_10())

    async def _block_size(self, lun: int) -> int:
        return self._block_sizes.get(lun) or (await self.capacity(lun)).block_size


class Connecting:
    """The result of `Session.connect`, for `await` or `async with`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def __await__(self) -> Generator[Any, None, Session]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Session:
        await self._session.reconnect()
        return self._session

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._session.close()
