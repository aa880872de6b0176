"""Attacks on the login phase."""

import asyncio
import contextlib

from pyiscsi_target.client import LoginRefused
from pyiscsi_target.iscsi.constants import BHS_LENGTH
from tests.hostile.attacks import attack

NAME = "iqn.2026-11.example.test:host"


@attack
async def login_flood(attacker):
    """Open more concurrent sessions than the target allows."""

    async def log_in():
        with contextlib.suppress(LoginRefused):
            await attacker.log_in()

    await asyncio.gather(*[log_in() for _ in range(280)])


@attack
async def simultaneous_logins(attacker):
    """Open many connections, then send all their login requests at the same time."""
    peers = [await attacker.connect() for _ in range(380)]
    for peer in peers:
        await peer.send(peer.login_request())
    for peer in peers:
        with contextlib.suppress(ConnectionError):
            await peer.receive()


@attack
async def idle_connections(attacker):
    """Open more connections than the server allows, and send nothing."""
    for _ in range(440):
        await attacker.connect()


def unfinished_login(peer):
    """Return the first request of a login, which stays in the operational stage."""
    request = peer.login_request()
    return request[:1] + b"\x04" + request[2:]


@attack
async def incomplete_logins(attacker):
    """Stop each login within its header, within its keys, or before the next stage."""
    for number in range(30):
        peer = await attacker.connect()
        if number % 3 == 0:
            await peer.send(unfinished_login(peer))
            await peer.receive()
        else:
            request = peer.login_request()
            await peer.send(request[: attacker.random.randrange(1, len(request))])


@attack
async def logins_and_logouts(attacker):
    """Log out immediately after each login."""
    for _ in range(15):
        peer = await attacker.log_in()
        await peer.log_out()


@attack
async def session_reinstatements(attacker):
    """Reinstate the same session repeatedly while it has outstanding commands."""

    async def reinstate():
        for _ in range(5):
            with contextlib.suppress(ConnectionError, LoginRefused):
                peer = await attacker.log_in(initiator=NAME, isid=b"\x80same!")
                await peer.send(*[peer.scsi(bytes(6), lun=2)[1] for _ in range(8)])

    await asyncio.gather(*[reinstate() for _ in range(12)])


@attack
async def garbage_before_login(attacker):
    """Send random bytes instead of the first or second login request."""
    for number in range(20):
        peer = await attacker.connect()
        if number % 2:
            await peer.send(unfinished_login(peer))
        await peer.send_and_close(
            attacker.random.randbytes(attacker.random.choice([1, 48, 600, 9000]))
        )


@attack
async def corrupted_logins(attacker):
    """Send login requests with a few corrupted bytes in the header or the keys."""
    for number in range(40):
        peer = await attacker.connect()
        request = bytearray(peer.login_request())
        end = BHS_LENGTH if number % 2 else len(request)
        for _ in range(attacker.random.randint(1, 4)):
            request[attacker.random.randrange(end)] = attacker.random.randrange(256)
        await peer.send_and_close(bytes(request))


@attack
async def discovery_flood(attacker):
    """Send many SendTargets requests in discovery sessions."""
    for _ in range(4):
        peer = await attacker.connect()
        await peer.log_in(None)
        for what in ("All", "iqn.2026-11.example.test:" + "x" * 190, "\x1b[2J") * 5:
            await peer.discover(what)


@attack
async def logins_to_unknown_targets(attacker):
    """Log in to targets that do not exist. Each attempt is logged."""
    for number in range(40):
        peer = await attacker.connect()
        with contextlib.suppress(LoginRefused):
            await peer.log_in(f"iqn.2026-11.example.test:missing{number}")
        peer.close()
