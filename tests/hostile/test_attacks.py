"""One round of each attack beside a good client: no wrong byte, no lost session, bounded memory.

`python -m tests.hostile --only NAME` plays one of them alone.
"""

import pytest

from tests.hostile import commands
from tests.hostile.attacks import ATTACKS
from tests.hostile.play import AREAS, play
from tests.support.scenarios.siege import under_siege


@pytest.mark.timeout(600)
@pytest.mark.slow
@pytest.mark.parametrize("areas", AREAS, ids=["small", "large"])
async def test_attacks(tmp_path, areas):
    """One after the other on one server."""
    async with under_siege(tmp_path) as siege:
        for name, attack in ATTACKS.items():
            if attack.__module__ in areas:
                print(name)  # the last one that a failure shows is the culprit
                await play(siege, name)


@pytest.mark.timeout(600)
@pytest.mark.slow
async def test_attacks_with_commands_on_each_engine(tmp_path, io_engine):
    async with under_siege(tmp_path, io_engine.command) as siege:
        for name, attack in ATTACKS.items():
            if attack.__module__ == commands.__name__:
                print(name)
                await play(siege, name)
