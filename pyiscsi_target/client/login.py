"""Log in to a target, following redirects."""

import asyncio

from ..util.sizes import format_number
from .address import Portal, TargetAddress
from .connection import Connection, OnMessage, open_connection
from .errors import MOVED, ConnectionLost, LoginRefused
from .initiator import Initiator

REDIRECTIONS_MAXIMUM = 4


async def log_in(
    portal: Portal,
    target: str | None,
    initiator: Initiator,
    on_message: OnMessage,
    timeout_s: float,
) -> Connection:
    """Log in to `target`, or for discovery if it is None, and follow redirects.

    Raises LoginRefused, and ConnectionLost, including when `timeout_s` expires.
    """
    settings = initiator.settings(target)
    try:
        async with asyncio.timeout(timeout_s):
            for _ in range(1 + REDIRECTIONS_MAXIMUM):
                try:
                    return await open_connection(
                        portal, settings, initiator.queue_depth, on_message
                    )
                except LoginRefused as refusal:
                    portal = _moved_to(refusal)
    except TimeoutError:
        raise ConnectionLost(
            portal, f"login timed out after {format_number(timeout_s)} s"
        ) from None
    raise ConnectionLost(portal, f"redirected more than {REDIRECTIONS_MAXIMUM} times")


def _moved_to(refusal: LoginRefused) -> Portal:
    """Return the portal of a redirect (RFC 7143 section 11.13.5). Re-raises any other refusal."""
    if refusal.status not in MOVED or refusal.target_address is None:
        raise refusal
    try:
        return TargetAddress.parse(refusal.target_address).portal
    except ValueError as error:
        raise ConnectionLost(
            refusal.portal, f"redirected to a malformed address: {error}"
        ) from None
