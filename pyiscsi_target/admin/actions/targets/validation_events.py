"""Announces a validation to the server, which then shows it as one event."""

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ....client.connection import on_connected
from ....config.values import Endpoint
from ...control import ControlError, ask


@contextmanager
def announced(state_dir: Path | None, target: str) -> Iterator[Callable[[str], None]]:
    """Report the connections that the block opens. It passes its result to the yielded function.

    Without a `state_dir`, the target is that of another server, and nothing is reported.
    """
    run, results = secrets.token_hex(4), ["It did not finish."]

    def report(**fields: str) -> None:
        with suppress(ControlError):  # an older server lists all of the events
            if state_dir is not None:
                ask(state_dir, "validation", target=target, run=run, **fields)

    report()
    token = on_connected.set(lambda host, port: report(peer=str(Endpoint(host, port))))
    try:
        yield results.append
    finally:
        on_connected.reset(token)
        report(result=results[-1])
