"""Notifications through the `on_problem` program."""

import asyncio
import email
import json
import os
import socket
import sys
from email.policy import default
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control.requests import NotifyRequest
from pyiscsi_target.admin.monitoring import delivery, notifier
from pyiscsi_target.admin.monitoring.alert_log import AlertLog
from pyiscsi_target.admin.monitoring.alerts.alert import Alert
from pyiscsi_target.admin.monitoring.history.last_run import LastRun
from pyiscsi_target.admin.monitoring.notifier import Notifier
from pyiscsi_target.cli import main
from pyiscsi_target.cli.report.secrets import Cleaner
from pyiscsi_target.config.model import Config
from pyiscsi_target.server.reload.change import Difference, compare
from pyiscsi_target.util.printable import one_line
from tests.support.servers.live import config_of, serving

# Saves its input, and prints a word
PROGRAM = """
import os, pathlib, sys
folder = pathlib.Path(sys.argv[1])
(folder / "json").write_text(os.environ["PROBLEM_JSON"])
(folder / "mail").write_bytes(sys.stdin.buffer.read())
print("sent")
"""
HOST = "iqn.2026-11.lab.example:$(touch harm)"


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(notifier, "COLLECT_S", 0)


async def send_test(program):
    config = Config.model_validate({"server": {"on_problem": tuple(program)}})
    return await Notifier(lambda: config).answer_test(NotifyRequest(program=program))


def gone(disk):
    return Alert("holder_gone", f"{HOST} holds {disk}.\nIt is gone ü.", "Start it.", disk=disk)


async def test_alerts_with_the_same_cause_are_merged_into_one_entry(tmp_path):
    """Shell syntax in an initiator name is not interpreted."""
    program = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    failover: Any = {"event": "takeover", "from": "a", "to": "b", "disk": "data"}
    full = Alert("disk_full", "No space.", "Free some.", disk="data")
    async with serving(config_of(tmp_path, server={"on_problem": program}), tmp_path) as live:
        sender = live.app.status.alerts.notifier
        sender.add([gone("one"), gone("two")], [full], [failover])
        await live.until(lambda: (tmp_path / "mail").exists() and not sender.delivery._processes)
    mail: Any = email.message_from_bytes((tmp_path / "mail").read_bytes(), policy=default)
    text = mail.get_content().strip().replace("\r", "")
    assert f": Critical: {HOST} holds one." in mail["Subject"]
    assert text.split("\n\n") == [
        f'Critical: {HOST} holds one.\\nIt is gone ü. Also affected: "two". Start it.',
        'b has taken over disk "data" from a.',
        "Resolved: No space.",
    ]
    assert json.loads((tmp_path / "json").read_text())["text"].endswith(text)


async def test_notify_sends_a_test_notification(tmp_path):
    program = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    config = config_of(tmp_path, server={"on_problem": program})
    async with serving(config, tmp_path):
        words = ["notify", str(tmp_path / "config.toml")]
        done = await asyncio.to_thread(CliRunner().invoke, main, words)
    assert done.stdout == f"Sent a test notification through {sys.executable}: sent\n", done.output
    assert b"This is a test." in (tmp_path / "mail").read_bytes()
    other = config.server.model_copy(update={"on_problem": ()})
    assert compare(config.server, other) == (Difference("on_problem"),)  # a URL may be a secret
    assert str(tmp_path) not in str(Cleaner(tmp_path / "config.toml").config())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "name"), [("my tools/alert", "my tools/alert"), ("curl https://secret", "curl")]
)
async def test_notify_names_the_whole_program_but_no_argument(tmp_path, program, name):
    script = tmp_path / "my tools/alert"
    script.parent.mkdir()
    script.write_text("#!/bin/sh\nexit 1\n")
    script.chmod(0o755)
    config = config_of(tmp_path, server={"on_problem": [f"{tmp_path}/{program}"]})
    async with serving(config, tmp_path):
        words = ["notify", str(tmp_path / "config.toml")]
        done = await asyncio.to_thread(CliRunner().invoke, main, words)
    assert f"{tmp_path}/{name} failed" in done.output
    assert "//secret" not in done.output


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("host", ["bücher", "存储.example", "a\udcff", "(none)", "a b..c", ""])
async def test_the_program_runs_whatever_the_host_name_is(tmp_path, monkeypatch, host):
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    program = [sys.executable, "-Sc", PROGRAM, str(tmp_path)]
    answer = await send_test(program)
    assert answer == {"status": 0, "output": "sent"}
    mail: Any = email.message_from_bytes((tmp_path / "mail").read_bytes(), policy=default)
    assert mail["Subject"].startswith(f"{one_line(host)}:")
    assert mail["From"].addresses[0].username == "pyiscsi-target"
    assert not mail["From"].defects
    assert not mail["Message-ID"].defects


async def test_an_unexpected_exception_is_a_failed_delivery(tmp_path, monkeypatch):
    monkeypatch.setattr(delivery, "_mail", lambda subject, text: 1 / 0)
    async with serving(config_of(tmp_path, server={"on_problem": ["true"]}), tmp_path) as live:
        alerts = live.app.status.alerts
        alerts.notifier.add([Alert("disk_full", "No space.", "Free some.")], [], [])
        await live.until(lambda: bool(alerts.find()))
        (alert,) = alerts.find()
    assert alert.kind == "notification_failed"
    assert "ZeroDivisionError" in alert.text


async def test_a_program_that_hangs_is_killed(monkeypatch):
    """Its children are killed too."""
    monkeypatch.setattr(delivery, "TIMEOUT_S", 0.2)
    program = ["sh", "-c", "sleep 1000 & sleep 1000"]
    answer = await send_test(program)
    assert answer["status"]
    assert "took longer" in answer["output"]


async def test_a_missing_program_is_reported():
    program = ["/missing/program"]
    answer = await send_test(program)
    assert answer["status"]
    assert "No such file" in answer["output"]


@pytest.mark.slow
async def test_a_background_child_is_not_a_timeout(tmp_path, monkeypatch):
    """The child outlives the program, and may still write to the inherited pipe."""
    monkeypatch.setattr(delivery, "TIMEOUT_S", 20)
    gate, done = tmp_path / "gate", tmp_path / "done"
    os.mkfifo(gate)
    os.mkfifo(done)
    program = ["sh", "-c", f"(cat {gate}; echo late; echo alive > {done}) & echo queued"]
    answer = await send_test(program)
    assert answer == {"status": 0, "output": "queued"}
    await asyncio.to_thread(gate.write_text, "")
    assert await asyncio.to_thread(done.read_text) == "alive\n"


@pytest.mark.slow
async def test_a_failed_notification_is_an_alert_and_is_retried(tmp_path, monkeypatch):
    """The program is next to the config, not in the working directory."""
    monkeypatch.setattr(notifier, "INTERVAL_S", 0.01)
    monkeypatch.setattr(notifier, "RETRY_MAX_S", 0.05)
    script, mail = tmp_path / "notify", tmp_path / "mail"
    script.write_text(f"#!/bin/sh\ntest -e {tmp_path}/up && cat >> {mail}\n")
    script.chmod(0o755)
    config = config_of(tmp_path, server={"on_problem": ["./notify"]})
    async with serving(config, tmp_path) as live:
        alerts = live.app.status.alerts
        alerts.notifier.add([Alert("disk_full", "No space.", "Free some.")], [], [])
        await live.until(lambda: len(live.events("not_told")) > 1)
        assert [one.kind for one in alerts.find()] == ["notification_failed"]
        (tmp_path / "up").touch()
        await live.until(lambda: not alerts.find())
    body = mail.read_text().partition("\n\n")[2]
    assert body.startswith("Delayed since ")
    assert body.count("No space.") == 1


class Mailbox:
    """A notifier whose program records the entries of each notification."""

    def __init__(self, monkeypatch, state_dir=None):
        config = Config.model_validate({"server": {"on_problem": ("true",)}})
        self.notifier = Notifier(lambda: config)
        self.status = 0
        self._texts = []
        monkeypatch.setattr(notifier, "INTERVAL_S", 0)
        monkeypatch.setattr(self.notifier.delivery, "to_program", self._receive)
        if state_dir is not None:
            self.notifier.last_run = LastRun(state_dir)
            self.notifier.last_run.begin(0.0, has_recipients=True)

    def _receive(self, program, entries):
        self._texts = [entry.text for entry in entries]
        return self.status, ""

    async def after(self, *steps):
        """Return the notification after these alerts have begun ("+") and ended ("-")."""
        for sign, alert in steps:
            self.notifier.add([alert] if sign == "+" else [], [alert] if sign == "-" else [], [])
        self._texts = []
        await self.notifier._deliver()
        return self._texts


FULL = Alert("disk_full", "Full.", "Free some.", disk="data")
OTHER_FULL = Alert("disk_full", "Logs full.", "Free some.", disk="logs")
NEARLY_FULL = Alert("disk_nearly_full", "Nearly full.", "Free some.", disk="data")
BEGUN, RESOLVED = "Critical: Full. Free some.", "Resolved: Full."


@pytest.mark.parametrize(
    ("signs", "texts"),
    [
        ("-+", [BEGUN]),
        ("+-+", [BEGUN]),
        ("-+-", [BEGUN, RESOLVED]),
        ("+-+-", [BEGUN, RESOLVED]),
    ],
)
async def test_last_word_on_a_flapping_alert_is_its_current_state(monkeypatch, signs, texts):
    assert await Mailbox(monkeypatch).after(*((sign, FULL) for sign in signs)) == texts


async def test_alert_that_returns_worse_is_not_resolved_but_that_of_another_disk_is(monkeypatch):
    texts = await Mailbox(monkeypatch).after(("-", NEARLY_FULL), ("-", OTHER_FULL), ("+", FULL))
    assert texts == [BEGUN, "Resolved: Logs full."]


@pytest.mark.parametrize(("first", "then", "text"), [("-", "+", BEGUN), ("+", "-", RESOLVED)])
async def test_delayed_entry_does_not_contradict_a_newer_one(monkeypatch, first, then, text):
    mailbox = Mailbox(monkeypatch)
    mailbox.status = 1
    await mailbox.after((first, FULL), (first, OTHER_FULL))
    await mailbox.after((then, FULL))
    mailbox.status = 0
    newer, older = await mailbox.after()
    assert newer.startswith("Delayed since ")
    assert newer.endswith(text)
    assert "Logs full." in older
    assert "Full." not in older


@pytest.mark.parametrize("crashes_again", [False, True])
async def test_resolved_alert_that_returns_after_a_crash_is_no_repeat(
    tmp_path, monkeypatch, crashes_again
):
    for _ in range(2):  # the second start follows a crash
        await Mailbox(monkeypatch, tmp_path).after(("+", FULL))
    mailbox = Mailbox(monkeypatch, tmp_path)
    assert await mailbox.after(("+", FULL)) == []
    assert await mailbox.after(("-", FULL)) == [RESOLVED]
    if crashes_again:
        mailbox = Mailbox(monkeypatch, tmp_path)
    assert await mailbox.after(("+", FULL)) == [BEGUN]


async def test_last_failover_of_each_disk_names_its_owner(monkeypatch):
    mailbox = Mailbox(monkeypatch)
    moves = [("a", "b", "x"), ("a", "b", "y"), ("b", "a", "x"), ("b", "a", "y"), ("a", "b", "x")]
    events: Any = [
        {"event": "takeover", "from": old, "to": new, "disk": disk} for old, new, disk in moves
    ]
    mailbox.notifier.add([], [], events)
    assert await mailbox.after() == [
        'b has taken over disk "y", disk "x" from a.',
        'a has taken over disk "y" from b.',
    ]


async def test_hung_disk_is_shown_immediately_but_sent_only_if_it_lasts(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.app._disks.by_name["disk"].hangs = True
        [hang] = live.app.alerts.find()
    log = AlertLog()
    for alerts, now_s in (([hang], 0), ([hang], 14), ([], 15), ([hang], 20), ([hang], 49)):
        assert log.update(alerts, now_s) == ([], [])
    assert log.update([hang], 50) == ([hang], [])
    assert log.update([], 51) == ([], [hang])
