"""The sessions that a node leaves behind when it is saved or turned off.

They stay open until they time out, and keep a restore from running. All functions block.
"""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from ...control import NotRunning, OutdatedServer, ask

MAX_WAIT_S = 60
_POLL_S = 0.25


class SilentSessions(NamedTuple):
    """The sessions of some disks, none of which has responded to a ping."""

    initiators: list[str]
    silent_s: float
    """How long nothing has arrived on any of them."""
    closes_in_s: int
    """When the server will have closed the last one."""

    @property
    def waiting_message(self) -> str | None:
        """What a command shows while it waits for them, or None if that would take too long."""
        if self.closes_in_s > MAX_WAIT_S:
            return None
        return (
            f"Waiting up to {self.closes_in_s} s for the sessions of"
            f" {' and '.join(self.initiators)} to time out, because they are not responding."
            " Ctrl-C cancels."
        )


def find_silent_sessions(state_dir: Path, disks: Sequence[str]) -> SilentSessions | None:
    """Ping the disks' sessions. Return None if there are none, or if one responds.

    Also returns None if the server cannot ping them. Raises ControlError.
    """
    try:
        response = ask(state_dir, "ping_sessions", disks=disks)
    except (NotRunning, OutdatedServer):
        return None
    if response["has_responded"] or not response["initiators"]:
        return None
    return SilentSessions(response["initiators"], response["silent_s"], response["closes_in_s"])


def wait_for_silent_sessions(
    state_dir: Path, disks: Sequence[str], announce: Callable[[str], None]
) -> None:
    """Wait until the disks' sessions have timed out, unless a host turns out to be running.

    The caller must hold no lock, and check afterwards whether the disks are still in use.
    """
    sessions = find_silent_sessions(state_dir, disks)
    if sessions is None or sessions.waiting_message is None:
        return
    announce(sessions.waiting_message)
    end_s = time.monotonic() + MAX_WAIT_S
    while time.monotonic() < end_s:
        time.sleep(_POLL_S)
        latest = find_silent_sessions(state_dir, disks)
        # A shorter silence means that a host has responded late, or has logged in.
        if latest is None or latest.silent_s < sessions.silent_s:
            return
        sessions = latest
