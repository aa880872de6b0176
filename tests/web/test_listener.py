"""The web listener: no CPU time without clients, and malformed requests."""

import asyncio
import socket
from contextlib import closing
from http.client import HTTPConnection

from pyiscsi_target.web import listener


async def _app(scope, receive, send):
    await send({"type": "http.response.start", "status": 204})
    await send({"type": "http.response.body"})


def _ask(port):
    """Return the names of the response headers."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", "/")
        return {name.title() for name in connection.getresponse().headers}


async def test_idle_listener_has_no_timers():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        serving = asyncio.create_task(listener.serve(_app, listening))
        assert await asyncio.to_thread(_ask, listening.getsockname()[1]) == {*listener.HEADERS}
        timers = asyncio.get_running_loop()._scheduled
        while any(not one.cancelled() for one in timers):  # noqa: ASYNC110 - it ends soon
            await asyncio.sleep(0)
        serving.cancel()
        await asyncio.wait([serving])


async def test_malformed_body_is_rejected_without_logging_an_error(caplog):
    responded = asyncio.Event()

    async def app(scope, receive, send):
        asyncio.get_running_loop().call_soon(responded.set)
        await _app(scope, receive, send)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        serving = asyncio.create_task(listener.serve(app, listening))
        reader, writer = await asyncio.open_connection(*listening.getsockname())
        with closing(writer):
            writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n")
            assert (await reader.read()).startswith(b"HTTP/1.1 400")
            await responded.wait()
        serving.cancel()
        await asyncio.wait([serving])
    assert "ERROR" not in caplog.text
