"""The process of a root command that runs as the service: its rights, its terminal and its end."""

import fcntl
import json
import os
import select
import signal
import sys
import termios
import time
from pathlib import Path

import click
import pytest

from pyiscsi_target.linux.accounts import Account
from pyiscsi_target.linux.debian_service import CONFIG, NAME
from pyiscsi_target.privileges.process import continue_as
from pyiscsi_target.privileges.terminal import OutputFilter
from tests.privileges.sandbox import (
    HOME,
    PRIVATE,
    SERVICE,
    command,
    exit_status,
    fork,
    in_sandbox,
    wait_until,
)


def as_service(function):
    def run():
        continue_as(Account.named(NAME), {})
        function()

    return run


class Terminal:
    """Runs a function with a controlling terminal."""

    def __init__(self, function):
        self.master, self.slave = os.openpty()
        termios.tcsetwinsize(self.slave, (24, 77))
        self.screen = ""

        def run():
            os.setsid()
            fcntl.ioctl(0, termios.TIOCSCTTY)
            function()

        self.pid = fork(run, streams=[self.slave] * 3)

    def expect(self, text):
        """Return the output up to `text`, which is consumed."""
        while text not in self.screen:
            assert select.select([self.master], [], [], 120)[0], self.screen
            self.screen += os.read(self.master, 4096).decode()
        before, _, self.screen = self.screen.partition(text)
        return before

    def type(self, text):
        os.write(self.master, text.encode())

    @property
    def echoes(self):
        return bool(termios.tcgetattr(self.slave)[3] & termios.ECHO)

    @property
    def child(self):
        return next(pid for pid, fields in processes() if fields["PPid"] == str(self.pid))


def status_of(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}


def processes():
    return [(int(pid), status_of(pid)) for pid in os.listdir("/proc") if pid.isdecimal()]


@pytest.mark.slow
@in_sandbox
def test_the_command_has_nothing_of_root_and_cannot_type_on_its_terminal(sandbox):
    def inspect():
        with pytest.raises(PermissionError):
            os.setuid(0)
        with pytest.raises(OSError, match="No such device"):
            os.open("/dev/tty", os.O_RDWR)
        with pytest.raises(PermissionError):
            os.stat("public")  # in a working directory that the service cannot reach
        print(json.dumps([*os.environ]), os.get_terminal_size().columns, sys.stdout.isatty())
        print("\x1b[31mred\x1b]52;c;Y2xpcA==\x07\x1b[6n", end="done\n")
        time.sleep(120)

    def start():
        os.chdir("inner")
        as_service(inspect)()

    (PRIVATE / "inner/public").mkdir(parents=True)
    os.environ["AWS_SECRET_ACCESS_KEY"] = "secret"
    os.set_inheritable(os.open("/etc/group", os.O_RDONLY), True)
    terminal = Terminal(start)
    assert "AWS" not in terminal.expect(" 77 True")
    assert terminal.expect("done").strip() == "\x1b[31mred?]52;c;Y2xpcA==??[6n"
    child = terminal.child
    status = status_of(child)
    assert {*status["Uid"].split(), *status["Gid"].split(), status["Groups"]} == {str(SERVICE)}
    assert (int(status["CapPrm"], 16), status["NoNewPrivs"], os.getsid(child)) == (0, "1", child)
    descriptors = Path(f"/proc/{child}/fd")
    assert descriptors.stat().st_uid == 0  # so the service cannot trace it
    kinds = sorted(os.readlink(one).partition(":")[0] for one in descriptors.iterdir())
    assert kinds == ["/dev/null", "pipe", "pipe", "socket"]

    terminal.type("for the shell\n")
    os.kill(terminal.pid, signal.SIGKILL)
    assert exit_status(terminal.pid) == exit_status(child) == -signal.SIGKILL


@pytest.mark.slow
@in_sandbox
def test_prompts_hide_secrets_and_ctrl_c_restores_the_terminal(sandbox):
    sandbox.run("target add lab --allow 127.0.0.1")
    terminal = Terminal(command("target secret --stdin"))
    assert f"Using {CONFIG}" in terminal.expect("secret: ")
    terminal.type("a-secret-of-16-b\n")
    assert "16" not in terminal.expect("confirmation: ")
    terminal.type("a-secret-of-16-b\n")
    assert exit_status(terminal.pid) == 0
    [secret] = (path for path in HOME.rglob("*chap-secret*") if path.is_file())
    assert (secret.read_text().strip(), secret.stat().st_uid) == ("a-secret-of-16-b", SERVICE)

    terminal = Terminal(command("target secret --stdin"))
    terminal.expect("secret: ")
    assert not terminal.echoes
    os.kill(terminal.child, signal.SIGSTOP)  # as the service can
    terminal.type("\x03")
    terminal.expect("Aborted")
    assert (exit_status(terminal.pid), terminal.echoes) == (1, True)


@pytest.mark.slow
@in_sandbox
def test_input_is_taken_only_for_a_prompt_and_ctrl_z_stops_the_command(sandbox):
    def ask():
        print("answer:", click.confirm("Continue?"))
        time.sleep(120)

    terminal = Terminal(as_service(ask))
    terminal.expect("Continue?")
    terminal.type("y\nfor the shell\n")
    terminal.expect("answer: True")
    assert os.read(terminal.slave, 100) == b"for the shell\n"
    child = terminal.child
    terminal.type("\x1a")
    wait_until(lambda: {status_of(pid)["State"][0] for pid in (child, terminal.pid)} == {"T"})
    os.kill(terminal.pid, signal.SIGCONT)
    wait_until(lambda: status_of(child)["State"][0] != "T")
    os.kill(terminal.pid, signal.SIGTERM)
    assert exit_status(terminal.pid) == -signal.SIGTERM


@pytest.mark.slow
@in_sandbox
def test_a_server_that_root_starts_is_the_services_and_stops_with_its_terminal(sandbox):
    terminal = Terminal(command(f"serve {CONFIG} --ready-file ready"))
    wait_until((PRIVATE / "ready").exists)
    assert {path.lstat().st_uid for path in HOME.rglob("*")} == {SERVICE}
    os.kill(terminal.pid, signal.SIGHUP)
    assert exit_status(terminal.pid) == 0
    assert not (PRIVATE / "ready").exists()


@pytest.mark.slow
@in_sandbox
def test_exit_status_and_output_errors_are_those_of_the_command(sandbox):
    assert "no such disk" in sandbox.run("disk info nothing", status=1).output
    assert "Usage" in sandbox.run("disk add", status=2).output
    assert "Usage" in sandbox.run("disk add --help").output
    null, full = os.open(os.devnull, os.O_RDWR), os.open("/dev/full", os.O_WRONLY)
    errors, errors_end = os.pipe()
    assert exit_status(fork(command("check"), streams=(null, full, errors_end))) == 1
    assert b"cannot write the output: No space left" in os.read(errors, 1000)

    def print_forever():
        while True:
            print("line")

    reading_end, writing_end = os.pipe()
    os.close(reading_end)
    assert exit_status(fork(as_service(print_forever), streams=(null, writing_end, null))) == 1


def test_a_control_sequence_that_arrives_in_pieces_is_filtered_as_a_whole():
    data = "é\x1b[1;32mok\x1b[?25l\r\n\x1bP$q\x9b6n\x1b[21t".encode()
    output_filter = OutputFilter("utf-8")
    pieces = b"".join(output_filter.feed(bytes([byte])) for byte in data)
    assert pieces.decode() == "é\x1b[1;32mok\x1b[?25l\r\n?P$q?6n?[21t"
