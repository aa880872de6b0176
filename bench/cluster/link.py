"""An emulated gigabit link between two network namespaces, and its calibration with plain TCP."""

import socket
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from bench.clients import MARGIN_S
from tests.support.storage.images import MIB
from tests.support.system.capabilities import NETWORKS
from tests.support.system.network import enter, ip, network_namespace
from tests.support.system.process import child, run_tool

MBIT_S = 1000
ROUND_TRIP_MS = 0.2  # a typical lab has 0.1 to 0.3 ms
SERVER_ADDRESS, _CLIENT_ADDRESS = "192.0.2.1", "192.0.2.2"
_ECHOES = 200


@dataclass(frozen=True)
class Link:
    """The descriptors of the namespaces at both ends."""

    server_network: int
    client_network: int

    @contextmanager
    def at_client(self) -> Iterator[None]:
        """Put the sockets and processes that the block creates at the client's end."""
        enter(self.client_network)
        try:
            yield
        finally:
            enter(self.server_network)

    def calibrate(self, seconds: float) -> str:
        """Return the throughput and the round trip that plain TCP gets."""
        with ExitStack() as stack:
            pool = stack.enter_context(ThreadPoolExecutor(1))
            listener = stack.enter_context(socket.create_server((SERVER_ADDRESS, 0)))
            with self.at_client():
                client = socket.create_connection(listener.getsockname(), MARGIN_S)
            stack.enter_context(client)
            server = stack.enter_context(listener.accept()[0])
            server.settimeout(MARGIN_S)
            round_trip_s = statistics.median(_echo_s(client, server) for _ in range(_ECHOES))
            pool.submit(_send_for, client, seconds)
            bytes_per_s = _receive_all(server)
        return f"{bytes_per_s / MIB:.0f} MiB/s, {round_trip_s * 1000:.2f} ms"


def _echo_s(client: socket.socket, server: socket.socket) -> float:
    started_s = time.perf_counter()
    client.sendall(b"?")
    server.sendall(server.recv(1))
    client.recv(1)
    return time.perf_counter() - started_s


def _send_for(connection: socket.socket, seconds: float) -> None:
    data = bytes(MIB)
    end_s = time.perf_counter() + seconds
    while time.perf_counter() < end_s:
        connection.sendall(data)
    connection.shutdown(socket.SHUT_WR)


def _receive_all(connection: socket.socket) -> float:
    """Read until the sender has finished, and return the bytes per second."""
    buffer = bytearray(MIB)
    total_bytes = 0
    started_s = time.perf_counter()
    while length := connection.recv_into(buffer):
        total_bytes += length
    return total_bytes / (time.perf_counter() - started_s)


@contextmanager
def gigabit_link(directory: Path) -> Iterator[Link]:
    """Move this thread to the server's end of a new link, which is compiled into `directory`."""
    NETWORKS.require()
    if not Path("/dev/net/tun").exists():
        pytest.skip("needs /dev/net/tun to emulate a link")
    program = directory / "network_link"
    run_tool(["cc", "-O2", "-o", program, Path(__file__).with_name("network_link.c")])
    with ExitStack() as stack:
        server_network = stack.enter_context(network_namespace())
        process = stack.enter_context(child([program, str(MBIT_S), str(ROUND_TRIP_MS)]))
        process.wait_for_line("ready")
        client_network = stack.enter_context(Path(f"/proc/{process.pid}/ns/net").open("rb"))
        link = Link(server_network, client_network.fileno())
        ip(f"address add {SERVER_ADDRESS}/24 dev near")
        ip("link set near up")
        with link.at_client():
            ip(f"address add {_CLIENT_ADDRESS}/24 dev far")
            ip("link set far up")
        yield link
