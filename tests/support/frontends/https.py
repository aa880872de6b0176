"""An HTTP and HTTPS client for the web UI of a server process."""

import hashlib
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.support.servers.server import Server

PASSWORD = "correct horse battery"
TIMEOUT_S = 60


def web_url(server: Server) -> str:
    """Wait for the URL of the web UI."""
    return server.process.wait_for_line(r"event=web url=(\S+)")[1]


@dataclass
class WebClient:
    """Sends requests to `url`. Over HTTPS, it trusts only `certificate` and checks the name."""

    url: str
    certificate: Path | None = None
    token: str = ""

    def connect(self) -> HTTPConnection:
        url = urlsplit(self.url)
        if url.scheme == "http":
            return HTTPConnection(url.netloc, timeout=TIMEOUT_S)
        context = ssl.create_default_context(cafile=self.certificate)
        return HTTPSConnection(url.netloc, timeout=TIMEOUT_S, context=context)

    @contextmanager
    def open(self, path: str, body: object = None, **headers: str) -> Iterator[HTTPResponse]:
        """Yield the response to a GET request, or with a `body` to a POST request."""
        headers["Content-Type"] = "application/json"
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        with closing(self.connect()) as connection:
            connection.request(method, path, data, headers)
            with connection.getresponse() as response:
                yield response

    def status(self, path: str, body: object = None, **headers: str) -> int:
        with self.open(path, body, **headers) as response:
            return response.status

    def json(self, path: str, body: object = None, **headers: str) -> Any:
        with self.open(path, body, **headers) as response:
            assert response.status == 200, response.read()
            return json.load(response)

    def set_up(self, link: str, **headers: str) -> None:
        """Set the first password through a setup link, and stay signed in."""
        request = {"password": PASSWORD, "setup": link.strip().partition("#setup=")[2]}
        self.token = self.json("/api/sign-in", request, **headers)["token"]

    def send_malformed_request(self) -> socket.socket:
        """Send an invalid chunk, and return the connection without ending its TLS session."""
        connection = self.connect()
        connection.connect()
        head = "POST /api/status HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n"
        connection.sock.sendall(f"{head}Connection: close\r\n\r\nnot a chunk\r\n".encode())
        while connection.sock.recv(4096):
            pass
        return socket.socket(fileno=connection.sock.detach())

    def fingerprint(self) -> str:
        """Return the fingerprint of the certificate that the server presents."""
        with closing(self.connect()) as connection:
            connection.connect()
            assert isinstance(connection.sock, ssl.SSLSocket)
            presented = connection.sock.getpeercert(binary_form=True) or b""
        return hashlib.sha256(presented).digest().hex(":").upper()
