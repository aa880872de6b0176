"""What the kernel knows of a TCP connection. Only Linux tells it."""

import contextlib
import socket
import struct
from typing import NamedTuple

_HEADERS = {socket.AF_INET: 40, socket.AF_INET6: 60}  # of IP and TCP, without options
_TIMESTAMPS, _TIMESTAMPS_LENGTH = 1, 12  # the option that nearly all connections have

# backoff, options, snd_mss, unacked, sacked, bytes_acked and bytes_received in Linux' tcp_info
_INFO = struct.Struct("=4xBB10xI4xII88xQQ")


class TcpState(NamedTuple):
    """`timeouts`: how often in a row the peer has not acknowledged what was sent.

    `packet_length`: the length of a full packet, with its IP header. `unacknowledged`: packets. Of
    these, `overtaken` have arrived before others that were sent earlier.
    """

    timeouts: int
    packet_length: int
    unacknowledged: int
    overtaken: int
    acknowledged_bytes: int
    received_bytes: int


def tcp_state(connection: socket.socket) -> TcpState | None:
    """The state of a connection. None: this system does not tell it."""
    with contextlib.suppress(AttributeError, OSError, struct.error):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        timeouts, options, segment_length, *counters = _INFO.unpack(info)
        headers_length = _HEADERS[connection.family]
        if options & _TIMESTAMPS:
            headers_length += _TIMESTAMPS_LENGTH
        return TcpState(timeouts, segment_length + headers_length, *counters)
    return None
