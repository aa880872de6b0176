"""Base classes for errors that the user can act on."""

from collections.abc import Sequence


class ExpectedError(Exception):
    """An error that a command reports by its message alone, without a traceback."""

    exit_status = 1

    @property
    def lines(self) -> Sequence[str]:
        return [str(self)]


class UsageError(ExpectedError):
    """The request is invalid, regardless of the server's state."""

    exit_status = 2
