"""Run attacks: one round in a test, or many rounds for some time."""

import asyncio
from dataclasses import dataclass

from tests.hostile import commands, logins, memory, protocol, reservations, side_doors, together
from tests.hostile.attacks import ATTACKS
from tests.support.scenarios.siege import Siege, newcomer

AREAS = [
    [area.__name__ for area in areas]
    for areas in ((logins, protocol, commands, reservations, side_doors), (together, memory))
]


async def play(siege, name, seconds=None):
    """Run one round, or rounds for `seconds`. Then check that a new client can log in while the
    last round's connections are still open.
    """
    try:
        async with asyncio.timeout(seconds) as limit:
            while True:
                siege.close()
                await ATTACKS[name](siege)
                if seconds is None:
                    break
    except TimeoutError:
        if not limit.expired():
            raise
    await newcomer(siege.target)


@dataclass(frozen=True)
class Sent:
    """How much an attack sent."""

    connections: int
    sent_bytes: int


def play_alone(target, name, seconds, seed):
    """Run an attack in a new event loop, for use in a separate process."""

    async def run():
        siege = Siege(target, seed)
        try:
            await play(siege, name, seconds)
        finally:
            siege.close()
        return Sent(siege.connections, siege.sent_bytes)

    return asyncio.run(run())
