"""The kernel's statistics for a TCP connection (TCP_INFO). Only Linux is supported."""

import contextlib
import socket
import struct
from typing import NamedTuple

HEADERS_LENGTH = {socket.AF_INET: 40, socket.AF_INET6: 60}  # of IP and TCP, without options
_TIMESTAMPS, _TIMESTAMPS_LENGTH = 1, 12  # the TCP option that nearly all connections use

# The fields that are unpacked: backoff, options, snd_mss, unacked, sacked, total_retrans,
# bytes_acked, bytes_received, notsent_bytes and data_segs_out
_INFO = struct.Struct("=4xBB10xI4xII68xI16xQQ8xI8xI")  # Linux' tcp_info


class TcpState(NamedTuple):
    """A snapshot of a TCP connection."""

    timeouts: int  # consecutive retransmission timeouts
    packet_length: int  # of a full packet, including its IP header
    unacknowledged: int  # a number of packets
    overtaken: int  # unacknowledged packets that arrived ahead of earlier ones (SACK)
    acknowledged_bytes: int
    received_bytes: int
    unsent_bytes: int = 0
    acknowledged_packets: int = 0  # counts only packets that carried data


def tcp_state(connection: socket.socket) -> TcpState | None:
    """Return the state of a connection, or None if this system does not report it."""
    with contextlib.suppress(AttributeError, OSError, struct.error):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        timeouts, options, segment_length, *counters = _INFO.unpack(info)
        unacknowledged, overtaken, retransmitted, *byte_counts, sent = counters
        acknowledged_bytes, received_bytes, unsent_bytes = byte_counts
        headers_length = HEADERS_LENGTH[connection.family]
        if options & _TIMESTAMPS:
            headers_length += _TIMESTAMPS_LENGTH
        return TcpState(
            timeouts,
            segment_length + headers_length,
            unacknowledged,
            overtaken,
            acknowledged_bytes,
            received_bytes,
            unsent_bytes,
            acknowledged_packets=sent - retransmitted - unacknowledged,
        )
    return None
