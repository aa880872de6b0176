"""The program that `on_problem` names is told of problems."""

import asyncio
import email
import json
import sys
from email.policy import default
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.status import alerts
from pyiscsi_target.admin.status.alerts import Notifier
from pyiscsi_target.admin.status.problem import Problem
from pyiscsi_target.cli import main
from pyiscsi_target.cli.report.secrets import Cleaner
from pyiscsi_target.server.reload.plan import differences
from tests.support.servers.live import config_of, serving

# Keeps what it gets, and prints a word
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
    monkeypatch.setattr(alerts, "COLLECT_S", 0)


def gone(disk):
    return Problem("holder_gone", f"{HOST} holds {disk}.\nIt is gone ü.", "Start it.", disk=disk)


async def test_one_cause_is_one_entry_of_one_message(tmp_path):
    """Names of hosts are data."""
    program = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    took: Any = {"event": "failover", "from": "a", "to": "b", "disk": "data"}
    full = Problem("disk_full", "No space.", "Free some.", disk="data")
    async with serving(config_of(tmp_path, server={"on_problem": program}), tmp_path) as live:
        news = live.app.status.problems.notifier
        news.add([gone("one"), gone("two")], [full], [took])
        await live.until(lambda: (tmp_path / "mail").exists() and not news._processes)
    mail: Any = email.message_from_bytes((tmp_path / "mail").read_bytes(), policy=default)
    text = mail.get_content().strip().replace("\r", "")
    assert mail["Subject"].endswith("b has taken over disk data from a.")
    assert text.split("\n\n") == [
        "b has taken over disk data from a.",
        f"{HOST} holds one.\\nIt is gone ü. The same holds for: two. Start it.",
        "This has ended: No space.",
    ]
    assert json.loads((tmp_path / "json").read_text())["text"].endswith(text)


async def test_it_can_be_tried(tmp_path):
    program = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    config = config_of(tmp_path, server={"on_problem": program})
    async with serving(config, tmp_path):
        words = ["notify", str(tmp_path / "config.toml")]
        done = await asyncio.to_thread(CliRunner().invoke, main, words)
    assert done.stdout == f"{sys.executable} has got a message: sent\n", done.output
    assert b"This is a test." in (tmp_path / "mail").read_bytes()
    other = config.server.model_copy(update={"on_problem": ()})
    assert differences(config.server, other) == ("on_problem",)  # the address may be a secret
    assert str(tmp_path) not in str(Cleaner(tmp_path / "config.toml").config())


async def test_a_program_that_hangs_is_ended(monkeypatch):
    """With what it has started. The server goes on meanwhile."""
    monkeypatch.setattr(alerts, "TIMEOUT_S", 0.2)
    program = ["sh", "-c", "sleep 1000 & sleep 1000"]
    answer = await Notifier(lambda: program).answer_test({"program": program})
    assert answer["status"]
    assert "took longer" in answer["output"]


async def test_a_program_that_is_missing():
    program = ["/missing/program"]
    answer = await Notifier(lambda: program).answer_test({"program": program})
    assert answer["status"]
    assert "No such file" in answer["output"]
