"""The final check, which undoes the validation's changes. It runs even after an interruption."""

import asyncio

from ..check import Area
from ..cluster import Cluster
from ..outcome import Failed

area = Area("Clean-up")

CLEAN_UP_TIMEOUT_S = 60.0


@area.check("", fix="run validate again with the same initiator names to remove what was left")
async def clean_up(cluster: Cluster) -> str:
    """The disk is restored to its original state.

    The validation leaves no registrations, reservations or data behind.
    """
    async with asyncio.timeout(CLEAN_UP_TIMEOUT_S):
        problems = await cluster.clean_up()
    if problems:
        raise Failed("; ".join(problems), "nothing left behind")
    scratch = "scratch blocks restored" if cluster.scratch_before else "nothing written"
    return f"no registrations left, {scratch}"
