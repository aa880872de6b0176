"""String types that tell the front ends how to show a line of an action's result."""


class Routine(str):
    """A line about housekeeping, which the web UI's brief confirmation omits."""

    __slots__ = ()


class Advice(str):
    """A line for people at a terminal, which scripts and the web UI do not get."""

    __slots__ = ()


class NextStep(str):
    """A line that asks the user to do something, so the web UI keeps the result open."""

    __slots__ = ()


class Waiting(str):
    """A warning that the action is waiting, so it cannot be held back until the result."""

    __slots__ = ()
