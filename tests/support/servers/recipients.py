"""Loopback servers that receive notifications: a webhook and a mail server."""

import atexit
import socketserver
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from http.server import BaseHTTPRequestHandler
from threading import Thread

RESPONSE = "private response text"


class Recipient(socketserver.ThreadingTCPServer):
    """Records what it accepts. While `status` is an error, it rejects messages with that code."""

    daemon_threads = True

    def __init__(self, handler: type[socketserver.BaseRequestHandler]) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.port: int = self.server_address[1]
        self.status = 200
        self.paths: list[str] = []  # of all HTTP requests
        self.messages: list[str] = []


class Http(BaseHTTPRequestHandler):
    server: Recipient

    def do_POST(self) -> None:
        body, status = self.rfile.read(int(self.headers["Content-Length"] or 0)), self.server.status
        self.server.paths.append(self.path)
        if status == 200:
            self.server.messages.append(body.decode())
        self.send_response(status, RESPONSE)
        self.send_header("Location", "/redirected")
        self.end_headers()
        self.wfile.write(f'{{"error": "{RESPONSE}"}}'.encode())

    def log_message(self, *args: object, **kwargs: object) -> None:
        pass


class Smtp(socketserver.StreamRequestHandler):
    server: Recipient

    def handle(self) -> None:
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            status = {b"DATA": 354, b"QUIT": 221}.get(line[:4].upper(), 250)
            if status == 354:
                self.wfile.write(b"354 continue\r\n")
                lines = []
                while (part := self.rfile.readline()) not in (b".\r\n", b""):
                    lines.append(part)
                status = 250 if self.server.status == 200 else self.server.status
                if status == 250:
                    self.server.messages.append(b"".join(lines).decode())
            self.wfile.write(f"{status} {RESPONSE}\r\n".encode())


@contextmanager
def receiving(handler: type[socketserver.BaseRequestHandler] = Http) -> Iterator[Recipient]:
    """Run a recipient on a free port."""
    with Recipient(handler) as server:
        thread = Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


@cache
def shared_webhook() -> Recipient:
    """Return a webhook that runs until this process exits."""
    stack = ExitStack()
    atexit.register(stack.close)
    return stack.enter_context(receiving())
