"""The table of attacks.

An attack is a coroutine that gets a `Attacker`. One call is one round: a bounded number of steps,
which is the same for the same seed. The function's name is the attack's name. Its docstring
describes the attack, and anything that the server must do besides serving other clients.
"""

from collections.abc import Awaitable, Callable

from tests.support.scenarios.attack_harness import Attacker

Attack = Callable[[Attacker], Awaitable[None]]

ATTACKS: dict[str, Attack] = {}


def attack(function):
    """Add a function to the table."""
    ATTACKS[function.__name__] = function
    return function
