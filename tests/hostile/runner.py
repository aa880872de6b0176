"""Run attacks: one round in a test, or many rounds for some time."""

import asyncio
from dataclasses import dataclass

from tests.hostile import (
    commands,
    logins,
    memory,
    protocol,
    reservations,
    simultaneous,
    web_and_control,
)
from tests.hostile.attacks import ATTACKS
from tests.support.scenarios.attack_harness import Attacker, newcomer

AREAS = [
    [area.__name__ for area in areas]
    for areas in (
        (logins, protocol, commands, reservations, web_and_control),
        (simultaneous, memory),
    )
]


async def run_attack(attacker, name, seconds=None):
    """Run one round, or rounds for `seconds`. Then check that a new client can log in while the
    last round's connections are still open.
    """
    try:
        async with asyncio.timeout(seconds) as limit:
            while True:
                attacker.close()
                await ATTACKS[name](attacker)
                if seconds is None:
                    break
    except TimeoutError:
        if not limit.expired():
            raise
    await newcomer(attacker.target)


@dataclass(frozen=True)
class Traffic:
    """The connections that an attack opened and the bytes that it sent."""

    connections: int
    sent_bytes: int


def run_in_new_loop(target, name, seconds, seed):
    """Run an attack in a new event loop, for use in a separate process."""

    async def run():
        attacker = Attacker(target, seed)
        try:
            await run_attack(attacker, name, seconds)
        finally:
            attacker.close()
        return Traffic(attacker.connections, attacker.sent_bytes)

    return asyncio.run(run())
