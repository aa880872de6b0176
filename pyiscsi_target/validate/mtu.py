"""Diagnosis of an MTU mismatch from the initiator's side, for `validate` and `bench`.

If the path drops large packets, the first large read gets no response. Neither does a ping on that
connection, because TCP delivers in order. That rules out a hung disk, whose target still responds
to pings. Data that trickles in shows a slow link instead. Finally, a small read on a new connection
rules out a target or a link that has failed altogether.
"""

import socket
from contextlib import suppress

from ..client import ClientError, ConnectionLost, Result, Session, TimedOut
from ..client.connection import Connection
from ..iscsi.initiator.connection import InitiatorConnection
from ..server.transport.tcp_info import HEADERS_LENGTH, tcp_state
from ..util.sockets import PLAIN_PING_FIRST, ping_command
from . import requests
from .requests import Request

_LARGE_READ_BYTES = 256 << 10
_SMALL_READ_BYTES = 512  # fits any MTU, unlike a whole block of 4096 bytes
_PING_TIMEOUT_S = 5.0
_JUMBO_LENGTH = 9000  # assumed if the system does not report the length of a packet
_NUMERIC = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV


class LargePacketsLost(ClientError):
    """The path to the target drops large packets."""

    def __init__(self, session: Session, ping: str) -> None:
        self.symptom = f"{session.connected_to}: small reads work, but large ones get no response"
        self.remedy = (
            f"{PLAIN_PING_FIRST}; then check the MTU of every interface and switch until this"
            f" succeeds: {ping}"
        )
        super().__init__(f"{self.symptom}; {self.remedy}")


def large_read(block_size: int, block_count: int) -> Request:
    """Return a READ from LBA 0 that is large enough to need several full-size packets."""
    return requests.read(0, min(_LARGE_READ_BYTES // block_size, block_count), block_size)


async def try_large_read(session: Session, lun: int, block_size: int, block_count: int) -> Result:
    """Send the first large read of a path, and return its result, whatever the status.

    Raises LargePacketsLost, and the errors of `Session.execute`.
    """
    connection = session._connected
    # Build the ping command now, because the target may close the connection later.
    ping = _full_size_ping(connection)
    request = large_read(block_size, block_count)
    try:
        return await session.execute(lun, request.cdb, read_length=request.read_length)
    except TimedOut:
        if await _is_blocked(connection) and await _small_read_works(session, lun, block_size):
            raise LargePacketsLost(session, ping) from None
        raise


async def _is_blocked(connection: Connection) -> bool:
    """Ping the target, and return True if nothing at all arrives."""
    before = connection.received_bytes
    with suppress(ConnectionLost, TimedOut):
        _, reply = connection.send(InitiatorConnection.nop_out)
        await connection.wait(reply, "a ping", _PING_TIMEOUT_S)
    return connection.received_bytes == before


async def _small_read_works(session: Session, lun: int, block_size: int) -> bool:
    """Replace the session's connection, and read the start of the first block."""
    session.drop()
    cdb = requests.read(0, 1, block_size).cdb
    try:
        await session.reconnect()
        await session.ready(lun)
        result = await session.execute(lun, cdb, read_length=_SMALL_READ_BYTES)
    except ClientError:
        return False
    return result.good


def _full_size_ping(connection: Connection) -> str:
    """Return the ping command that tests the path with this connection's full packet size."""
    tcp_socket = connection.tcp_socket
    address = connection.portal.host
    packet_length = _JUMBO_LENGTH
    with suppress(AttributeError, OSError):
        address, _ = socket.getnameinfo(tcp_socket.getpeername(), _NUMERIC)
        segment_length = tcp_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        packet_length = segment_length + HEADERS_LENGTH[tcp_socket.family]
    if (state := tcp_state(tcp_socket)) is not None:
        packet_length = state.packet_length  # unlike the estimate above, this includes TCP options
    return ping_command(address, packet_length)
