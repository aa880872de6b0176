"""A planned change to the system."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ..util.errors import ExpectedError


class Step(NamedTuple):
    """One change. `description` is an imperative, as in "create the service"."""

    description: str
    perform: Callable[[], object]


@dataclass(slots=True)
class Plan:
    """A list of steps, ordered so that a new plan can continue after any interruption."""

    steps: list[Step] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """Effects that the administrator should know about, such as initiators that will pause."""
    clean_up: Callable[[], object] = lambda: None
    """Runs if a step fails or is interrupted."""

    def perform(self, on_done: Callable[[Step], object] = lambda step: None) -> None:
        """Perform the steps. Raises ExpectedError at the first one that fails."""
        try:
            for step in self.steps:
                try:
                    step.perform()
                except OSError as error:
                    raise ExpectedError(f"cannot {step.description}: {describe(error)}") from error
                on_done(step)
        except BaseException:
            with suppress(OSError):  # the first error is the one to report
                self.clean_up()
            raise


def describe(error: BaseException) -> str:
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error)
