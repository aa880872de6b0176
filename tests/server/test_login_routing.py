"""A gateway that shares its targets with another one redirects or holds logins."""

import asyncio

import pytest

from pyiscsi_target.client import ConnectionLost, LoginRefused, Portal, Session, discover
from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.iscsi.constants import LoginStatus
from pyiscsi_target.iscsi.target.events import LoginHeld
from pyiscsi_target.iscsi.target.login import LoginError
from pyiscsi_target.server.portal import Peer
from tests.support.protocol.redirecting import TWO_PORTALS, redirect_to_second_portal
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.process import run_tool


class FakeRouter:
    """A router that decides each login when the test sets `answer`."""

    def __init__(self, live):
        self.asked: list[tuple[LoginHeld, Peer]] = []
        self.answer: asyncio.Future[Endpoint | None] = asyncio.Future()
        live.app.running.find_target = self

    async def __call__(self, login, peer):
        self.asked.append((login, peer))
        return await asyncio.shield(self.answer)


async def test_a_redirection_is_followed(tmp_path):
    async with serving(config_of(tmp_path, server=TWO_PORTALS), tmp_path) as live:
        portal = redirect_to_second_portal(live)
        (found,) = await discover(portal)  # is not redirected
        assert found.portals == [Portal(*live.address(0)), Portal(*live.address(1))]
        async with Session.connect(portal, TARGET) as session:
            assert session.connected_to == Portal(*live.address(1))
            await session.ready(0)
        (event,) = live.events("login_redirected")
        assert (event["target"], event["to"]) == (TARGET, str(found.portals[1]))
        assert not live.events("login_denied")
        assert not [*live.app.running.denied_logins]
        assert live.app.connections.logins["target_moved_temporarily"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ["iscsi-ls", "--show-luns", "iscsi://{portal}"],
        ["iscsi-inq", "iscsi://{portal}/{target}/0"],
        ["qemu-io", "-f", "raw", "-c", "write 0 4k", "iscsi://{portal}/{target}/0"],
    ],
    ids=lambda command: command[0],
)
async def test_libiscsi_and_qemu_follow_a_redirect(tmp_path, command):
    async with serving(config_of(tmp_path, server=TWO_PORTALS), tmp_path) as live:
        portal = redirect_to_second_portal(live)
        words = [word.format(portal=portal, target=TARGET) for word in command]
        done = await asyncio.to_thread(run_tool, words)
        assert any(text in done.stdout for text in ("DIRECT_ACCESS", "wrote 4096/4096"))
        assert live.events("login_redirected")


@pytest.mark.slow
async def test_held_login_does_not_block_other_sessions(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        session = await live.log_in()
        router = FakeRouter(live)
        waiting = asyncio.create_task(live.log_in(initiator="iqn.2026-11.example.test:other"))
        await live.until(lambda: bool(router.asked))
        assert (await session.command(bytes(6))).status == 0
        assert not waiting.done()
        assert router.asked[0][0].target_name == TARGET
        router.answer.set_result(None)
        assert (await (await waiting).command(bytes(6))).status == 0


@pytest.mark.slow
@pytest.mark.usefixtures("steady_clock")
async def test_the_login_timeout_ends_a_held_login(tmp_path):
    async with serving(config_of(tmp_path, server={"login_timeout_s": 0.1}), tmp_path) as live:
        router = FakeRouter(live)
        with pytest.raises(ConnectionLost, match="closed the connection"):
            await Session.connect(Portal(*live.address()), TARGET)
        assert len(live.events("login_timeout")) == 1
        router.answer.set_result(None)  # too late to have any effect


@pytest.mark.slow
async def test_held_logins_are_evicted_for_new_connections(tmp_path):
    server = {"max_connections_per_address": 2}
    async with serving(config_of(tmp_path, server=server), tmp_path) as live:
        router = FakeRouter(live)
        peers = [await live.connect() for _ in range(2)]
        for peer in peers:
            await peer.send(peer.login_request())
        await live.until(lambda: len(router.asked) == 2)
        await live.connect()
        await peers[0].wait_closed()
        assert len(live.events("connection_dropped")) == 1


@pytest.mark.slow
async def test_held_login_is_forgotten_when_its_initiator_disconnects(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        router = FakeRouter(live)
        peer = await live.connect()
        await peer.send(peer.login_request())
        await live.until(lambda: bool(router.asked))
        peer.close()
        await live.until(lambda: not live.app.connections.open)
        assert not live.app.connections._held_logins._waiting


@pytest.mark.slow
async def test_denied_initiator_is_not_held(tmp_path):
    config = config_of(tmp_path, targets={TARGET: {"initiators": ["iqn.2026-11.example.test:one"]}})
    async with serving(config, tmp_path) as live:
        router = FakeRouter(live)
        with pytest.raises(LoginRefused, match="authorization failure"):
            await Session.connect(Portal(*live.address()), TARGET)
        assert not router.asked


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (LoginError(LoginStatus.SERVICE_UNAVAILABLE, "nobody has it"), 0x0301),
        (RuntimeError("a fault"), 0x0300),
    ],
    ids=["refused", "a bug"],
)
async def test_routing_error_rejects_the_login(tmp_path, error, status):
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.allowed_error = "internal_error"
        FakeRouter(live).answer.set_exception(error)
        with pytest.raises(LoginRefused) as refused:
            await Session.connect(Portal(*live.address()), TARGET)
        assert refused.value.status == status
        assert len(live.events("internal_error")) == (status == 0x0300)
