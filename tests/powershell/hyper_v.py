"""A stand-in for Hyper-V, on which the scripts in `examples/hyper-v` run.

The cmdlets in `hyper_v.ps1` send their operations here, each over its own connection, so that
jobs run at the same time.
"""

import contextlib
import json
import socketserver
import sys
import threading
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.powershell.session import PowerShell, Response
from tests.support.servers.server import ROOT

SCRIPTS = ROOT / "examples/hyper-v"
_START_TIMEOUT_S = 60


class HyperVError(Exception):
    """The error of a cmdlet."""


class Machine:
    """A virtual machine without a guest. Its operations accept only the states that they need."""

    def __init__(self, name, state="Running"):
        self.name, self.state = name, state
        self.id = str(uuid.uuid4())
        self.checkpoint_type = "Production"
        self.checkpoints: list[tuple[str, str]] = []  # the name, and the state that it restores

    def _change_state(self, allowed, new):
        if self.state not in allowed:
            raise HyperVError(f"{self.name} cannot change from {self.state} to {new}.")
        self.state = new

    def list_checkpoints(self):
        return [name for name, _ in self.checkpoints]

    def set_checkpoint_type(self, checkpoint_type):
        self.checkpoint_type = checkpoint_type

    def pause(self):
        self._change_state({"Running"}, "Paused")

    def save(self):
        self._change_state({"Running", "Paused"}, "Saved")

    def turn_off(self):
        self._change_state({"Running", "Paused"}, "Off")

    def start(self):
        self._change_state({"Off", "Saved"}, "Running")

    def take_checkpoint(self, name):
        has_memory = self.checkpoint_type == "Standard" and self.state != "Off"
        self.checkpoints.append((name, "Saved" if has_memory else "Off"))

    def restore_checkpoint(self, name):
        self._change_state({"Off", "Saved"}, dict(self.checkpoints)[name])

    def remove_checkpoint(self, name):
        if name not in self.list_checkpoints():
            raise HyperVError(f"{self.name} has no checkpoint {name}.")
        del self.checkpoints[self.list_checkpoints().index(name)]


_METHODS = {
    "Get-VMSnapshot": "list_checkpoints",
    "Set-VM": "set_checkpoint_type",
    "Suspend-VM": "pause",
    "Save-VM": "save",
    "Stop-VM": "turn_off",
    "Start-VM": "start",
    "Checkpoint-VM": "take_checkpoint",
    "Restore-VMSnapshot": "restore_checkpoint",
    "Remove-VMSnapshot": "remove_checkpoint",
}


class HyperV:
    def __init__(self, powershell: PowerShell, machines: Sequence[Machine]) -> None:
        self.powershell = powershell
        self.machines = [*machines]
        self.steps: list[str] = []
        """The cmdlets of the last script, and its commands, such as "disk restore"."""
        self.starting: threading.Barrier | None = None
        """If set, no machine finishes starting until this many have begun."""
        self.runs_commands_in_process = False
        """Whether to save the time that the program takes to start."""
        self._failing_step: int | None = None
        self._lock = threading.Lock()

    @property
    def states(self) -> list[str]:
        return [machine.state for machine in self.machines]

    def attempt(self, script: str, *, failing_step: int | None = None) -> Response:
        """Run PowerShell code. The step with this index fails without an effect."""
        self.steps, self._failing_step = [], failing_step
        response = self.powershell.attempt(script)
        notes = [error for error in response.errors if error["category"] == "FromStdErr"]
        response.errors = [error for error in response.errors if error not in notes]
        return response

    def run(self, script: str) -> Response:
        response = self.attempt(script)
        assert not response.errors, response.text
        return response

    def perform(self, command: str, *arguments: str) -> object:
        is_program = command == "pyiscsi-target"
        with self._lock:
            is_failing = len(self.steps) == self._failing_step
            self.steps.append(" ".join(arguments[:2]) if is_program else command)
        if is_program:
            return self._command_result(arguments, is_failing=is_failing)
        if is_failing:
            raise HyperVError(f"{command} has failed.")
        if command == "Get-VM":
            return [_describe(machine) for machine in self.machines]
        if command == "Start-VM" and self.starting:
            self.starting.wait(_START_TIMEOUT_S)
        (machine,) = (machine for machine in self.machines if machine.id == arguments[0])
        return getattr(machine, _METHODS[command])(*arguments[1:])

    def _command_result(self, arguments, *, is_failing):
        """Return the exit status and the output, or None if PowerShell is to run the program."""
        if is_failing or "--force" in arguments:
            return {"status": 1, "lines": []}
        if not self.runs_commands_in_process:
            return None
        result = CliRunner().invoke(main, arguments)
        return {"status": result.exit_code, "lines": result.stdout.splitlines()}


def _describe(machine):
    names = {"Name": machine.name, "Id": machine.id}
    return {**names, "State": machine.state, "CheckpointType": machine.checkpoint_type}


@contextlib.contextmanager
def hyper_v(powershell: PowerShell, machines: Sequence[Machine]) -> Iterator[HyperV]:
    """Define the cmdlets in this PowerShell, and the aliases Save-Lab and Reset-Lab."""
    host = HyperV(powershell, machines)

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            try:
                response = {"output": host.perform(*json.loads(self.rfile.readline()))}
            except Exception as error:  # the script then fails, and the test shows its output
                response = {"error": repr(error)}
            self.wfile.write(json.dumps(response).encode() + b"\n")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        powershell.run(
            ". $cmdlets; Get-ChildItem $scripts | ForEach-Object { Set-Alias $_.BaseName $_ }",
            cmdlets=Path(__file__).with_suffix(".ps1"),
            scripts=SCRIPTS,
            program=Path(sys.executable).with_name("pyiscsi-target"),
            hypervPort=server.server_address[1],
        )
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield host
        finally:
            server.shutdown()
            thread.join()
