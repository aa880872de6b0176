"""The kernel's statistics for a TCP connection (TCP_INFO). Only Linux is supported."""

import contextlib
import socket
import struct
from typing import NamedTuple

_HEADERS = {socket.AF_INET: 40, socket.AF_INET6: 60}  # of IP and TCP, without options
_TIMESTAMPS, _TIMESTAMPS_LENGTH = 1, 12  # the option that nearly all connections have

# backoff, options, snd_mss, unacked, sacked, bytes_acked, bytes_received and notsent_bytes
_INFO = struct.Struct("=4xBB10xI4xII88xQQ8xI")  # Linux' tcp_info


class TcpState(NamedTuple):
    """A snapshot of a TCP connection."""

    timeouts: int  # consecutive retransmission timeouts
    packet_length: int  # of a full packet, including its IP header
    unacknowledged: int  # packets
    overtaken: int  # unacknowledged packets that arrived ahead of earlier ones (SACK)
    acknowledged_bytes: int
    received_bytes: int
    unsent_bytes: int = 0


def tcp_state(connection: socket.socket) -> TcpState | None:
    """Return the state of a connection, or None if this system does not report it."""
    with contextlib.suppress(AttributeError, OSError, struct.error):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        timeouts, options, segment_length, *counters = _INFO.unpack(info)
        headers_length = _HEADERS[connection.family]
        if options & _TIMESTAMPS:
            headers_length += _TIMESTAMPS_LENGTH
        return TcpState(timeouts, segment_length + headers_length, *counters)
    return None
