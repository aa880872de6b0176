"""How often the web process queries the server."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ControlError
from pyiscsi_target.web import feed
from pyiscsi_target.web.feed import INTERVAL_S, SHARE_MAX, Shared


class Server:
    """A fake that counts requests, and reports that each took `busy_s`."""

    def __init__(self):
        self.now_s = 1000.0
        self.busy_s = 0.0
        self.asked = 0

    async def answer(self):
        self.asked += 1
        await asyncio.sleep(0)
        return b"%d" % self.asked, self.busy_s


@pytest.fixture
def server(monkeypatch):
    server = Server()
    monkeypatch.setattr(feed, "monotonic", lambda: server.now_s)
    return server


async def test_clients_share_one_response_per_interval(server):
    shared = Shared(server.answer)
    assert set(await asyncio.gather(*(shared.get() for _ in range(100)))) == {b"1"}
    server.now_s += INTERVAL_S - 0.01
    assert await shared.get() == b"1"
    server.now_s += 0.01
    assert set(await asyncio.gather(*(shared.get() for _ in range(100)))) == {b"2"}


async def test_a_busy_server_is_asked_less_often(server):
    shared = Shared(server.answer)
    server.busy_s = 0.1
    await shared.get()
    server.now_s += server.busy_s / SHARE_MAX - 0.1
    assert await shared.get() == b"1"
    server.now_s += 0.2
    assert await shared.get() == b"2"


async def test_error_is_cached_for_one_interval(server):
    async def fail():
        server.asked += 1
        raise ControlError("no")

    shared = Shared(fail)
    for _ in range(2):
        with pytest.raises(ControlError):
            await shared.get()
    assert server.asked == 1
    server.now_s += INTERVAL_S
    with pytest.raises(ControlError):
        await shared.get()
    assert server.asked == 2
