"""One round of each attack while a well-behaved client runs. That client must read correct data
and keep its session, and the memory use of the server must stay bounded.

`python -m tests.hostile --only NAME` runs a single attack.
"""

import pytest

from tests.hostile import commands
from tests.hostile.__main__ import HEAD, INTRODUCTION, RESULTS, ROWS, measure
from tests.hostile.attacks import ATTACKS
from tests.hostile.runner import AREAS, run_attack
from tests.support.scenarios.attack_harness import attacking


@pytest.mark.exhaustive(after=1)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("areas", AREAS, ids=["small", "large"])
async def test_server_withstands_every_attack(tmp_path, areas):
    """The attacks run in sequence against one server."""
    async with attacking(tmp_path) as attacker:
        for name, attack in ATTACKS.items():
            if attack.__module__ in areas:
                print(name)  # after a failure, the last name printed is the culprit
                await run_attack(attacker, name)


@pytest.mark.timeout(600)
@pytest.mark.exhaustive
async def test_every_io_engine_withstands_the_command_attacks(tmp_path, io_engine):
    async with attacking(tmp_path, io_engine.command) as attacker:
        for name, attack in ATTACKS.items():
            if attack.__module__ == commands.__name__:
                print(name)
                await run_attack(attacker, name)


@pytest.mark.slow
async def test_first_row_of_the_results_measures_the_client_without_an_attack():
    row = dict(zip(HEAD, await measure(ROWS[0], 0.2, seed=1, pool=None), strict=True))
    assert (row["attack"], row["connections"]) == ("no attack", "0")
    assert int(row["client commands"]) > 0


def test_published_results_state_the_limits_that_the_tests_apply():
    assert RESULTS.read_text("utf-8").startswith(INTRODUCTION)
