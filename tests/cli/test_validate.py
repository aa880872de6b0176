"""`validate`: its options, output, exit status and signals."""

import asyncio
import importlib
import json
import signal
import sys
from dataclasses import replace

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.client import ConnectionLost, Portal
from pyiscsi_target.scsi.reservations import ServiceAction
from pyiscsi_target.validate import Conclusion, Options, Report, node_names
from tests.support.frontends.reports import RESULTS, report
from tests.support.servers.broken_target import Breaker
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

PATIENCE_S = 60.0
URL = f"iscsi://127.0.0.1:3260/{TARGET}"
READY = replace(report(), results=RESULTS[:1])


class Validator:
    """A fake for `validate` that records its options and returns `report`."""

    report: Report | Exception = READY
    options: Options

    async def __call__(self, options, *, on_progress):
        self.options = options
        on_progress(RESULTS[0].check, None)
        on_progress(RESULTS[0].check, RESULTS[0])
        if isinstance(self.report, Exception):
            raise self.report
        return self.report


@pytest.fixture
def validator(monkeypatch):
    command = importlib.import_module("pyiscsi_target.cli.validate")
    stand_in = Validator()
    monkeypatch.setattr(command, "run_checks", stand_in)
    handler = signal.getsignal(signal.SIGTERM)
    yield stand_in
    signal.signal(signal.SIGTERM, handler)


def run(*arguments):
    return CliRunner().invoke(main, ["validate", *arguments])


# Options


def test_defaults_use_three_nodes_and_no_writes(validator):
    assert run(URL).exit_code == 0
    options = validator.options
    assert (options.url.target, options.url.lun) == (TARGET, None)
    assert options.initiator_names == node_names(3)
    assert options.credentials is None
    assert not options.idle
    assert not options.allow_writes
    assert (options.challenge_wait_s, options.timeout_s) == (1.0, 10.0)


def test_every_option_is_passed_to_the_validator(validator, tmp_path):
    chap = tmp_path / "chap.toml"
    chap.write_text('name = "node"\nsecret = "twelve bytes"\n')
    chap.chmod(0o600)
    result = run(
        *(URL, "--lun", "2", "--nodes", "2", "--initiator-name", "iqn.2026-11.lab.example:n{n}"),
        *(
            "--chap-file",
            str(chap),
            "--idle",
            "--allow-writes",
            "--challenge-wait",
            "7",
            "--timeout",
            "3",
        ),
    )
    assert result.exit_code == 0
    options = validator.options
    assert options.url.lun == 2
    assert options.initiator_names == (
        "iqn.2026-11.lab.example:n1",
        "iqn.2026-11.lab.example:n2",
    )
    assert options.credentials is not None
    assert options.credentials.name == "node"
    assert options.idle
    assert options.allow_writes
    assert (options.challenge_wait_s, options.timeout_s) == (7.0, 3.0)


def test_number_of_initiator_names_sets_the_number_of_nodes(validator):
    names = ("iqn.2026-11.lab.example:a", "iqn.2026-11.lab.example:b")
    assert run(URL, "--initiator-name", names[0], "--initiator-name", names[1]).exit_code == 0
    assert validator.options.initiator_names == names


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "Missing argument 'CONFIG'"),
        (("http://x/y",), "is not of the form iscsi://HOST[:PORT]/TARGET[/LUN]"),
        (("iscsi://127.0.0.1/disk",), "'disk' is not a target name"),
        ((f"iscsi://me:secret@127.0.0.1/{TARGET}",), "the URL must not contain credentials"),
        ((f"{URL}/1", "--lun", "2"), "the URL has LUN 1, but --lun is 2"),
        ((URL, "--nodes", "1"), "1 is not in the range 2<=x<=8"),
        ((URL, "--nodes", "9"), "9 is not in the range 2<=x<=8"),
        (
            (URL, "--nodes", "3", "--initiator-name", "iqn.a:x", "--initiator-name", "iqn.a:y"),
            "2 initiator names for 3 nodes",
        ),
        ((URL, *(["--initiator-name", "iqn.a:x"] * 9)), "9 nodes are too many"),
        ((URL, "--chap-file", "/nowhere"), "/nowhere: No such file or directory"),
        ((URL, "--timeout", "0.00001"), "0.00001 is not in the range"),
    ],
)
def test_invalid_options_are_a_usage_error(validator, arguments, message):
    result = run(*arguments)
    assert result.exit_code == 2
    assert message in " ".join(result.stderr.split())
    assert "secret@" not in result.stderr


# Outcomes


@pytest.mark.parametrize(
    ("outcome", "status"),
    [
        (READY, 0),
        (report(), 1),
        (replace(report(), results=RESULTS[3:]), 1),
        (replace(READY, interrupted=True), 130),
        (ConnectionLost(Portal("127.0.0.1", 3260), "Connection refused"), 2),
    ],
    ids=["ready", "failed", "unproven", "interrupted", "unreachable"],
)
def test_exit_status_reflects_the_outcome(validator, outcome, status):
    validator.report = outcome
    result = run(URL)
    assert result.exit_code == status
    if isinstance(outcome, Report):
        assert result.stdout.splitlines()[-1] == outcome.headline
    else:
        assert result.stdout == ""
        assert "cannot reach the target: 127.0.0.1:3260: Connection refused" in result.stderr


def test_target_that_denies_every_node_is_a_one_line_error(validator, tmp_path):
    why = f"no node can log in to {TARGET}: 127.0.0.1:3260: login refused, status 0203h: not found"
    validator.report = replace(report(disk=False), refused=why)
    result = run(URL)
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.splitlines()[-1] == f"Error: {why}"
    page = tmp_path / "report.html"
    result = run(URL, "--json", "--html", str(page))
    assert result.exit_code == 2
    assert json.loads(result.stdout)["refused"] == why
    assert why in page.read_text(encoding="utf-8")


@pytest.mark.parametrize("is_verbose", [True, False])
def test_verbose_lists_every_check_on_a_terminal(validator, monkeypatch, is_verbose):
    monkeypatch.setenv("FORCE_COLOR", "1")  # makes rich assume a terminal
    monkeypatch.setenv("COLUMNS", "120")
    arguments = ["--verbose"] if is_verbose else []
    assert (RESULTS[0].check.title in run(URL, *arguments).stdout) is is_verbose


def test_json_is_the_only_output_on_stdout(validator):
    validator.report = report()
    result = run(URL, "--json")
    assert json.loads(result.stdout)["conclusion"] == Conclusion.NOT_READY.value
    assert result.exit_code == 1


def test_html_report_is_written_in_addition_to_the_output(validator, tmp_path):
    page = tmp_path / "report.html"
    result = run(URL, "--html", str(page))
    assert page.read_text(encoding="utf-8").startswith("<!DOCTYPE html>")
    assert result.stdout.splitlines()[-1] == READY.headline


def test_unwritable_html_file_is_an_error(validator, tmp_path):
    result = run(URL, "--html", str(tmp_path / "no" / "folder.html"))
    assert result.exit_code == 2
    assert "No such file or directory" in result.stderr
    assert "READY for a cluster" in result.stdout  # the result is still printed


# As a process


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
async def test_repeated_signals_do_not_interrupt_the_cleanup(tmp_path, monkeypatch, stop_signal):
    """One signal arrives during the run and another during cleanup. The reservations are still
    removed, and the report is complete.
    """
    async with serving(config_of(tmp_path), tmp_path) as live:
        unit = live.app._units["disk"]
        challenged, cleaning = asyncio.Event(), asyncio.Event()

        def observe(state, requester, request, right):
            """Detect when a challenger registers, because it then waits for a minute."""
            attached = {nexus.key for nexus in unit.attentions.nexuses}
            if state.reservation is not None and state.reservation.holder not in attached:
                challenged.set()
            elif challenged.is_set():
                cleaning.set()
            return right

        Breaker(monkeypatch, live).reservations(
            observe, ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY
        )
        host, port = live.address()
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "pyiscsi_target", "validate"),
            *(f"iscsi://{host}:{port}/{TARGET}", "--challenge-wait", "60", "--json"),
            stdout=asyncio.subprocess.PIPE,
        )
        for moment in (challenged, cleaning):
            await asyncio.wait_for(moment.wait(), PATIENCE_S)
            process.send_signal(stop_signal)
        output, _ = await process.communicate()
        assert process.returncode == 130
        assert not unit.reservations.registrations
    final_report = json.loads(output)
    assert (final_report["interrupted"], final_report["conclusion"]) == (True, "unproven")
    assert final_report["checks"][-1]["id"] == "clean-up"
    assert final_report["checks"][-1]["verdict"] == "pass"
