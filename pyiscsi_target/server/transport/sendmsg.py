"""Send many buffers through a non-blocking socket with one `sendmsg`, without joining them."""

import contextlib
import socket
import struct
from collections.abc import Callable

from ...iscsi.target.responses import Buffer

IOV_MAX = 1024  # buffers per sendmsg (the same on Linux, macOS and the BSDs)
PLAIN_SEND_LENGTH = 64 * 1024  # bytes joined for one send on systems without sendmsg
BUFFERS_PER_SEND = 4 * 1024 * 1024  # bytes after which the connection yields to others

_MOVED = struct.Struct("=120xQQ")  # bytes_acked and bytes_received in Linux' struct tcp_info

Send = Callable[[list[Buffer]], int]


def sender_of(connection: socket.socket) -> Send:
    """Return a function that sends buffers and returns how many bytes were sent."""
    if hasattr(connection, "sendmsg"):
        return connection.sendmsg

    def send_plain(buffers: list[Buffer]) -> int:
        chunk = bytearray()
        for buffer in buffers:
            chunk += memoryview(buffer)[: PLAIN_SEND_LENGTH - len(chunk)]
            if len(chunk) == PLAIN_SEND_LENGTH:
                break
        return connection.send(chunk)

    return send_plain


def send_nothing(buffers: list[Buffer]) -> int:
    """Behave like the sender of a socket that is always full."""
    raise BlockingIOError


def send_all_now(send: Send, buffers: list[Buffer]) -> bool:
    """Send `buffers`, and remove what was sent from the list. Raises OSError.

    Returns False if some remain, because the socket is full or the connection should yield.
    """
    left = BUFFERS_PER_SEND
    while buffers:
        window = buffers if len(buffers) <= IOV_MAX else buffers[:IOV_MAX]
        try:
            sent = send(window)
        except BlockingIOError, InterruptedError:
            return False
        if sent == sum(map(len, window)):
            if window is buffers:
                buffers.clear()
                break
            del buffers[:IOV_MAX]
        else:
            _remove(buffers, sent)
            left -= sent
            if left <= 0:
                return False
    return True


def send_piece(send: Send, buffers: list[Buffer], length: int) -> bool:
    """Like `send_all_now`, but for the first `length` bytes. Return whether those were sent."""
    piece: list[Buffer] = []
    room = length
    for buffer in buffers:
        if len(buffer) > room:
            piece.append(memoryview(buffer)[:room])
            break
        piece.append(buffer)
        room -= len(buffer)
    else:
        return send_all_now(send, buffers)
    is_sent = send_all_now(send, piece)
    _remove(buffers, length - sum(map(len, piece)))
    return is_sent


def _remove(buffers: list[Buffer], sent: int) -> None:
    count = 0
    while sent >= len(buffers[count]):
        sent -= len(buffers[count])
        count += 1
    if sent:
        buffers[count] = memoryview(buffers[count])[sent:]
    del buffers[:count]


def bytes_moved(connection: socket.socket) -> dict[str, int]:
    """Return the bytes that a TCP connection has received and sent. Empty except on Linux."""
    with contextlib.suppress(AttributeError, OSError, struct.error):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MOVED.size)
        sent, received = _MOVED.unpack(info)
        return {"received_bytes": received, "sent_bytes": sent}
    return {}
