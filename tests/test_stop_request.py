"""Ctrl-C does not stop a server that may have the only copy of a disk, unless it is repeated."""

import asyncio
import os
import signal
import sys

import pytest

from pyiscsi_target.app.stop_request import CONFIRM_S, REPEAT_S, StopRequest
from tests.support.servers.live import MIB
from tests.support.servers.server import Setup
from tests.support.system.process import child

# Makes the server take the pipe of its log for a terminal.
ON_TERMINAL = "import sys, pyiscsi_target.cli as c; sys.stderr.isatty = lambda: True; c.main()"


class Terminal:
    """Sends Ctrl-C to a `StopRequest`, with a clock and a probe that the test controls."""

    def __init__(self, monkeypatch, lost):
        loop = asyncio.get_running_loop()
        self._now_s = loop.time()
        self._handlers = {}
        self._lost = lost
        self.probes = 0
        self.responds = asyncio.Event()
        self.responds.set()
        monkeypatch.setattr(loop, "time", lambda: self._now_s)
        monkeypatch.setattr(loop, "add_signal_handler", self._handlers.__setitem__)
        monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
        self.stop = StopRequest(lambda: 0)
        self.stop.handle_signals(None, self._find_lost)

    async def _find_lost(self):
        self.probes += 1
        await self.responds.wait()
        return self._lost

    async def press(self, after_s=0.0):
        """Return whether the server stops, and whether it skips the wait for initiators."""
        self._now_s += after_s
        self._handlers[signal.SIGINT]()
        await asyncio.sleep(0)
        return self.stop.requested.is_set(), self.stop.skip_wait.is_set()


async def test_ctrl_c_stops_a_server_without_lost_files(monkeypatch):
    terminal = Terminal(monkeypatch, [])
    assert await terminal.press() == (True, False)
    assert await terminal.press() == (True, False)
    assert await terminal.press(2 * REPEAT_S) == (True, True)


async def test_only_a_separate_ctrl_c_soon_after_the_warning_stops_the_server(monkeypatch):
    terminal = Terminal(monkeypatch, ["data"])
    for after_s in (0, REPEAT_S / 2, CONFIRM_S):
        assert await terminal.press(after_s) == (False, False)
    assert terminal.probes == 2
    assert await terminal.press(CONFIRM_S / 2) == (True, False)
    assert await terminal.press() == (True, False)


async def test_ctrl_c_during_a_slow_probe_confirms_nothing(monkeypatch):
    terminal = Terminal(monkeypatch, ["data"])
    terminal.responds.clear()
    await terminal.press()
    await terminal.press(2 * REPEAT_S)
    terminal.responds.set()
    assert await terminal.press() == (False, False)
    assert terminal.probes == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_ctrl_c_on_a_terminal_notices_a_deleted_image(tmp_path, is_terminal):
    config = Setup({"data": {"path": "data.img", "size": MIB}}).write(tmp_path)
    program = ["-c", ON_TERMINAL] if is_terminal else ["-m", "pyiscsi_target"]
    with child([sys.executable, *program, "serve", config]) as server:
        server.wait_for_line("event=ready")
        (tmp_path / "data.img").unlink()
        os.kill(server.pid, signal.SIGINT)
        if is_terminal:
            server.wait_for_line("event=stop_refused disks=data")
            os.kill(server.pid, signal.SIGTERM)
        assert server.wait() == 0
