"""The table of attacks.

An attack is a coroutine that gets a `Siege`. One call is one round: a bounded number of steps, the
same for the same seed. Its name is the function's; its docstring says what it does and, where that
is more than to serve everybody else, what the server has to do.
"""

from collections.abc import Awaitable, Callable

from tests.support.scenarios.siege import Siege

Attack = Callable[[Siege], Awaitable[None]]

ATTACKS: dict[str, Attack] = {}


def attack(function):
    """Add a function to the table."""
    ATTACKS[function.__name__] = function
    return function
