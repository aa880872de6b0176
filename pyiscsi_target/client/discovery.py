"""Discovery: ask a portal for its targets and their addresses (RFC 7143 appendix C)."""

from collections.abc import Iterable
from dataclasses import dataclass

from .address import Portal, TargetAddress
from .errors import BadAnswer
from .initiator import Initiator
from .login import log_in


@dataclass(frozen=True, slots=True)
class DiscoveredTarget:
    """A target and its addresses."""

    name: str
    addresses: tuple[TargetAddress, ...]

    @property
    def portals(self) -> list[Portal]:
        """The addresses without their portal group tags."""
        return [address.portal for address in self.addresses]


async def discover(
    portal: Portal, initiator: Initiator | None = None, *, timeout_s: float = 30.0
) -> list[DiscoveredTarget]:
    """Ask a portal for its targets (SendTargets=All).

    A target that lists no address is reachable at the queried portal. Raises LoginRefused,
    ConnectionLost, TimedOut, and BadAnswer for a malformed address.
    """
    connection = await log_in(
        portal, None, initiator or Initiator(), lambda message: None, timeout_s
    )
    try:
        _, answer = connection.send(lambda engine: engine.send_targets())
        event = await connection.wait(answer, "SendTargets", timeout_s)
        _, logout = connection.send(lambda engine: engine.logout())
        await connection.wait(logout, "Logout", timeout_s)
    finally:
        connection.end("discovery finished")
    return _targets(event.pairs, connection.portal)


def _targets(pairs: Iterable[tuple[str, str]], portal: Portal) -> list[DiscoveredTarget]:
    """Group the pairs by target. Each TargetAddress belongs to the preceding TargetName."""
    found: list[tuple[str, list[TargetAddress]]] = []
    for name, value in pairs:
        if name == "TargetName":
            found.append((value, []))
        elif name == "TargetAddress" and found:
            try:
                found[-1][1].append(TargetAddress.parse(value))
            except ValueError as error:
                raise BadAnswer(f"{portal}: TargetAddress of {found[-1][0]}: {error}") from None
    return [
        DiscoveredTarget(name, tuple(addresses) or (TargetAddress(portal),))
        for name, addresses in found
    ]
