"""An attack that combines the others."""

import asyncio
import contextlib

from pyiscsi_target.client import LoginRefused
from tests.hostile.attacks import ATTACKS, attack

ATTACK_COUNT = 8


@attack
async def simultaneous_attacks(attacker):
    """Run eight of the other attacks at the same time.

    They interfere with each other (one reserves a disk that another uses), so their own assertions
    are ignored, and only the results of the well-behaved client count.
    """

    async def join(name):
        with contextlib.suppress(OSError, LoginRefused, AssertionError):
            await ATTACKS[name](attacker)

    others = sorted(ATTACKS.keys() - {"simultaneous_attacks"})
    await asyncio.gather(*map(join, attacker.random.sample(others, ATTACK_COUNT)))
