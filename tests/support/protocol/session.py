"""A client session for the duration of a block."""

from contextlib import asynccontextmanager

from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.servers.server import TARGET


@asynccontextmanager
async def logged_in(address):
    session = await Session.connect(Portal(*address), TARGET, Initiator(f"{TARGET}-node"))
    try:
        yield session
    finally:
        await session.close()
