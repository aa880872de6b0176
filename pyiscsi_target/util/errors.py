"""The errors that a user can do something about."""

from collections.abc import Sequence


class ExpectedError(Exception):
    """Its message says what is wrong. A command that ends with it prints no traceback."""

    exit_status = 1

    @property
    def lines(self) -> Sequence[str]:
        return [str(self)]


class UsageError(ExpectedError):
    """What the user asks for is not possible, whatever the state of the server."""

    exit_status = 2
