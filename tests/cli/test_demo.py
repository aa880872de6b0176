"""`demo failover`: its output, exit status and signals."""

import importlib
import os
import signal
from dataclasses import replace

import pytest
from click.testing import CliRunner
from rich.console import Console

from pyiscsi_target.app import StartError
from pyiscsi_target.cli import main
from pyiscsi_target.demo.outcome import Outcome
from pyiscsi_target.demo.scene import WINDOWS
from pyiscsi_target.demo.shared_log import DemoFailed
from pyiscsi_target.demo.simulation import Simulation
from pyiscsi_target.demo.story import Event
from tests.support.scenarios.fast_failover import FAST

OUTCOME = Outcome([], 3)


@pytest.fixture(autouse=True)
def fast_and_clean(tmp_path, monkeypatch):
    """Make the failover fast, and check that no temporary file is left."""
    command = importlib.import_module("pyiscsi_target.cli.demo")
    monkeypatch.setattr(command, "Timing", lambda: FAST)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    yield
    assert not list(tmp_path.iterdir())


def demo(*arguments):
    return CliRunner().invoke(main, ["demo", "failover", *arguments])


@pytest.mark.slow
def test_demo_passes_against_a_working_server():
    result = demo()
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    assert lines[0].endswith("node A  logs in")
    assert any(line.endswith("RESERVATION CONFLICT") for line in lines)
    assert any(line.startswith("Failover: ") for line in lines)
    assert not result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [(), ("--plain",)])
def test_terminal_shows_the_animation_unless_plain(monkeypatch, arguments):
    command = importlib.import_module("pyiscsi_target.cli.demo")
    monkeypatch.setattr(command, "Console", lambda: Console(force_terminal=True, width=80))
    result = demo(*arguments)
    assert result.exit_code == 0, result.output
    assert ("Node A" in result.stdout) is (not arguments)
    assert "Failover: " in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("error", [DemoFailed("record 7 is lost"), StartError("no disk")])
def test_errors_are_reported(monkeypatch, error):
    async def fails(play):
        raise error

    monkeypatch.setattr(Simulation, "run", fails)
    result = demo("--plain")
    assert result.exit_code == 1
    assert result.stderr == f"Error: {error}\n"


def test_errors_of_the_server_are_reported(monkeypatch):
    async def logs_error(play):
        importlib.import_module("logging").getLogger("pyiscsi_target.app").error("disk_is_ill")
        return OUTCOME

    monkeypatch.setattr(Simulation, "run", logs_error)
    result = demo()
    assert result.exit_code == 1
    assert "the server logged errors: disk_is_ill" in result.stderr


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_the_demo_and_cleans_up(monkeypatch, number):
    events: list[Event] = []

    def on_event(console, event):
        events.append(event)
        if event.type == "power":
            os.kill(os.getpid(), number)

    monkeypatch.setattr(importlib.import_module("pyiscsi_target.cli.demo"), "print_event", on_event)
    result = demo()
    assert result.exit_code == 130
    assert result.stderr == "Interrupted. The temporary server and its disk were removed.\n"
    assert not any(event.text.startswith("preempts") for event in events)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("arguments", "timing"), [((), FAST), (("--windows-timing",), replace(WINDOWS))]
)
def test_windows_timing_option_selects_the_timing(monkeypatch, arguments, timing):
    async def check_timing(play):
        assert play.scene.timing == timing
        return OUTCOME

    monkeypatch.setattr(Simulation, "run", check_timing)
    result = demo(*arguments)
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith("All 3 records")
