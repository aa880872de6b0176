"""Rounding up in integer arithmetic, because `math.ceil(a / b)` is inexact above 2**53.

Code that runs for each READ or WRITE spells it `-(-a // b)` instead, which saves a call.
"""


def div_round_up(amount: int, unit: int) -> int:
    """Return the number of units that `amount` takes, counting a partial one."""
    return -(-amount // unit)


def round_up(amount: int, unit: int) -> int:
    """Return the smallest multiple of `unit` that is not less than `amount`."""
    return -(-amount // unit) * unit
