"""The fields of Linux' TCP_INFO."""

import socket

from pyiscsi_target.server.transport.tcp_info import tcp_state
from tests.support.system.capabilities import TCP_COUNTERS, needs


@needs(TCP_COUNTERS)
def test_acknowledged_bytes_and_packets_are_counted():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        for _ in range(3):
            server.sendall(bytes(100))
            client.recv(100, socket.MSG_WAITALL)
            client.sendall(b"!")  # which carries the acknowledgement
            server.recv(1)
        state = tcp_state(server)
    assert state is not None
    assert (state.acknowledged_bytes, state.acknowledged_packets) == (300, 3)
    assert (state.received_bytes, state.unsent_bytes) == (3, 0)
