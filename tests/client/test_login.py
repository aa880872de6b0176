"""Logins with credentials, digests and redirections, and logins that fail."""

import asyncio

import pytest

from pyiscsi_target.client import (
    ConnectionLost,
    Credentials,
    Initiator,
    Limits,
    LoginRefused,
    Portal,
    ProtocolViolated,
    Session,
)
from pyiscsi_target.iscsi.pdu import LoginResponse
from tests.support.protocol.engine import TARGET_NAME, Policy
from tests.support.protocol.fake_target import fake_target
from tests.support.protocol.pdus import frame
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.network import needs_ipv6

OURS, THEIRS, WRONG = b"a secret of ours", b"a secret of theirs", b"the wrong secret"
ONE_WAY = Credentials("host", OURS)
MUTUAL = Credentials("host", OURS, "disk", THEIRS)


async def logged_in(fake, initiator=None):
    async with Session.connect(fake.portal, TARGET_NAME, initiator) as session:
        await session.ping()


class TestChap:
    @pytest.mark.parametrize("credentials", [ONE_WAY, MUTUAL])
    async def test_one_way_and_mutual_chap_succeed(self, credentials):
        async with fake_target(Policy(credentials=MUTUAL)) as fake:
            await logged_in(fake, Initiator(credentials=credentials))

    @pytest.mark.parametrize("credentials", [None, Credentials("host", WRONG)])
    async def test_wrong_secret_is_rejected(self, credentials):
        async with fake_target(Policy(credentials=ONE_WAY)) as fake:
            with pytest.raises(LoginRefused) as raised:
                await logged_in(fake, Initiator(credentials=credentials))
        assert raised.value.status == 0x0201
        assert WRONG.decode() not in str(raised.value)

    @pytest.mark.parametrize(
        "theirs",
        [Credentials("host", OURS, "disk", WRONG), Credentials("host", OURS, "it", THEIRS)],
    )
    async def test_target_that_fails_mutual_chap_is_rejected(self, theirs):
        async with fake_target(Policy(credentials=theirs)) as fake:
            with pytest.raises(ProtocolViolated, match="did not authenticate itself") as failure:
                await logged_in(fake, Initiator(credentials=MUTUAL))
        assert "secret" not in str(failure.value)

    async def test_target_without_chap_is_rejected(self):
        async with fake_target() as fake:
            fake.script = lambda _: frame(LoginResponse(flags=0), b"AuthMethod=None\0")
            with pytest.raises(ProtocolViolated, match="AuthMethod=None instead of CHAP"):
                await logged_in(fake, Initiator(credentials=ONE_WAY))

    async def test_server_accepts_mutual_chap_and_rejects_no_credentials(self, tmp_path):
        for name, secret in (("ours", OURS), ("theirs", THEIRS)):
            (tmp_path / name).write_bytes(secret)
            (tmp_path / name).chmod(0o600)
        chap = {
            "chap": {"user": "host", "secret_file": "ours"},
            "mutual_chap": {"user": "disk", "secret_file": "theirs"},
        }
        config = config_of(tmp_path, targets={TARGET: chap})
        async with serving(config, tmp_path) as live:
            portal = Portal(*live.address())
            async with Session.connect(portal, TARGET, Initiator(credentials=MUTUAL)) as session:
                await session.ready(0)
            with pytest.raises(LoginRefused, match="authentication failure"):
                await Session.connect(portal, TARGET)


@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize("data", [True, False])
async def test_requested_digests_are_negotiated(header, data):
    async with fake_target() as fake:
        initiator = Initiator(header_digest=header, data_digest=data)
        async with Session.connect(fake.portal, TARGET_NAME, initiator) as session:
            agreed = session.parameters
            assert (agreed.header_digest, agreed.data_digest) == (header, data)
            await session.ping()


async def test_a_required_digest_is_not_dropped():
    async with fake_target(Policy(Limits(data_digest="None"))) as fake:
        with pytest.raises(ProtocolViolated, match="digest"):
            await logged_in(fake, Initiator(data_digest=True))


@needs_ipv6
async def test_login_works_over_ipv6():
    async with fake_target(host="::1") as fake:
        await logged_in(fake)


# Redirections


def moved(status, address):
    data = b"" if address is None else f"TargetAddress={address}\0".encode()
    return lambda _: frame(LoginResponse(status=status, flags=0), data)


@pytest.mark.parametrize("status", [0x0101, 0x0102])
async def test_redirections_are_followed(status):
    async with fake_target() as old, fake_target() as new:
        old.script = moved(status, f"{new.portal},1")
        async with Session.connect(old.portal, TARGET_NAME) as session:
            await session.ping()
            assert (session.portal, session.connected_to) == (old.portal, new.portal)
        assert len(old.transports) == len(new.transports) == 1


async def test_redirection_loop_is_stopped():
    async with fake_target() as fake:
        fake.script = moved(0x0101, str(fake.portal))
        with pytest.raises(ConnectionLost, match="redirected more than 4 times"):
            await logged_in(fake)
        assert len(fake.transports) == 5


async def test_redirection_without_a_valid_address_fails():
    async with fake_target() as fake:
        fake.script = moved(0x0101, "no:where:at:all")
        with pytest.raises(ConnectionLost, match="redirected to a malformed address"):
            await logged_in(fake)
        fake.script = moved(0x0102, None)
        with pytest.raises(LoginRefused, match="moved permanently"):
            await logged_in(fake)


# Targets that do not respond


@pytest.mark.usefixtures("steady_clock")
async def test_silent_target_times_out_the_login():
    async with fake_target() as fake:
        fake.silent = True
        with pytest.raises(ConnectionLost, match=r"login timed out after 0\.05 s"):
            await Session.connect(fake.portal, TARGET_NAME, timeout_s=0.05)
        await fake.until(lambda: bool(fake.losses))


async def test_closed_connection_fails_the_login():
    async with fake_target() as fake:
        fake.script = lambda _: None
        with pytest.raises(ConnectionLost, match="the target closed the connection"):
            await logged_in(fake)


async def test_server_of_another_protocol_is_a_protocol_violation():
    async with fake_target() as fake:
        fake.script = lambda _: b"HTTP/1.1 400 Bad Request\r\n\r\n" * 3
        with pytest.raises(ProtocolViolated):
            await logged_in(fake)


async def test_cancelling_a_login_leaves_no_connection():
    async with fake_target() as fake:
        fake.silent = True
        task = asyncio.ensure_future(logged_in(fake))
        await fake.until(lambda: fake.heard.is_set())
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await fake.until(lambda: bool(fake.losses))


@pytest.mark.parametrize("host", ["127.0.0.1", "host.invalid"])
@pytest.mark.usefixtures("no_name_server")
async def test_unreachable_portal_raises_connection_lost(host):
    with pytest.raises(ConnectionLost, match=f"{host}:1: no connection: "):
        await Session.connect(Portal(host, 1), TARGET_NAME)
