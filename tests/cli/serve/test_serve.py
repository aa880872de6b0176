"""`serve`: its output and exit status, with a fake application."""

import errno
import gc
import importlib
import io
import json
import logging
import os
import re
import sys
import threading
import warnings
from functools import partial

import pytest
from click.testing import CliRunner
from rich.console import Console

from pyiscsi_target.admin.monitoring.overview import overview_of
from pyiscsi_target.app import StartError
from pyiscsi_target.cli import main
from tests.support.servers.server import Setup, serving
from tests.support.system.process import run_tool

CONFIG = """
[server]
web = false
[disks.a]
path = "ram:"
size = "1 GiB"
[targets."iqn.2026-11.lab.example:x"]
luns = { 0 = "a" }
"""


class Status:
    web: str | None = None

    def report(self):
        return {"disks": []}


class Application:
    """A fake that serves nothing and stops immediately."""

    status = Status()
    fault: str | None = None
    calls: list[str]

    def __init__(self, config, base_dir, file):
        self.config = config
        Application.calls = []

    def handle_signals(self):
        pass

    async def start(self, require_disks, rechecks_file):
        if self.fault:
            raise StartError(self.fault)

    def overview(self):
        return overview_of(self.config, {}, ["127.0.0.1:45123"])

    async def run_until_stopped(self):
        self.calls.append("run")
        self.while_running()

    def while_running(self):
        """A hook for tests."""

    async def drain(self):
        self.calls.append("drain")


@pytest.fixture(autouse=True)
def application(monkeypatch):
    command = importlib.import_module("pyiscsi_target.cli.serve.server")
    monkeypatch.setattr(command, "Application", Application)
    monkeypatch.setattr(Application, "fault", None)
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield Application
    root.handlers[:] = handlers
    root.setLevel(level)


def serve(directory, *options, config=CONFIG):
    path = directory / "config.toml"
    path.write_text(config)
    return CliRunner().invoke(main, ["serve", str(path), *options])


def test_serve_prints_an_overview_and_drains_on_exit(tmp_path, application):
    result = serve(tmp_path)
    assert result.exit_code == 0
    assert [line.split() for line in result.stdout.splitlines()[:3]] == [
        ["Target", "LUNs", "Initiators", "Login"],
        ["iqn.2026-11.lab.example:x", "0:", "a,", "1", "GiB,", "volatile", "none", "-"],
        ["Portals:", "127.0.0.1:45123"],
    ]
    assert "No initiator can connect" in result.stdout
    assert "iscsiadm" not in result.stdout
    assert f"pyiscsi-target status {tmp_path}/" in result.stdout
    assert application.calls == ["run", "drain"]


def test_collection_after_the_start_does_not_scan_older_objects(tmp_path, monkeypatch):
    """Initiators can already log in, and would wait for it."""
    older = [tmp_path]
    scanned = []
    monkeypatch.setattr(gc, "collect", lambda: scanned.extend(map(id, gc.get_objects())))
    assert serve(tmp_path).exit_code == 0
    assert scanned
    assert id(older) not in scanned


def test_table_library_is_imported_before_initiators_can_log_in(tmp_path, monkeypatch, application):
    async def start(self, **options):
        imported.update(sys.modules)

    imported: set[str] = set()
    monkeypatch.setattr(application, "start", start)
    monkeypatch.delitem(sys.modules, "rich.table", raising=False)
    assert serve(tmp_path).exit_code == 0
    assert "rich.table" in imported


def test_connection_commands_use_the_advertised_address(tmp_path):
    config = f'{CONFIG}initiators = ["*"]\n'
    assert "-p 127.0.0.1:45123 --login" in serve(tmp_path, config=config).stdout
    result = serve(tmp_path, config=config.replace("web", 'advertise = ["192.0.2.10:3261"]\nweb'))
    assert "-T iqn.2026-11.lab.example:x -p 192.0.2.10:3261 --login" in result.stdout


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EPIPE])
def test_serve_runs_if_its_output_cannot_be_written(tmp_path, monkeypatch, application, error):
    """The output goes to a full disk or a closed pipe."""

    class Unwritable(io.StringIO):
        def write(self, text):
            raise OSError(error, os.strerror(error))

    console = partial(Console, file=Unwritable())
    monkeypatch.setattr("rich.console.Console", console)
    # Exit without closing pytest's output. Old versions of rich do not close it.
    monkeypatch.setattr(Console, "on_broken_pipe", _exit, raising=False)
    assert serve(tmp_path).exit_code == 0
    assert application.calls == ["run", "drain"]


def _exit(console):
    raise SystemExit(1)


def test_serve_warns_of_a_target_without_initiators(tmp_path):
    """The event is also logged under its old name."""
    line, former = serve(tmp_path).stderr.splitlines()
    assert "level=warning event=config_warning" in line
    assert 'message="allows no initiators; add' in line
    assert "event=target_admits_nobody target=iqn.2026-11.lab.example:x" in former


def test_json_log_format_applies_to_stdout_and_stderr(tmp_path):
    result = serve(tmp_path, "--log-format", "json")
    fields, _ = map(json.loads, result.stderr.splitlines())
    assert (fields["event"], fields["line"]) == ("config_warning", 7)
    assert json.loads(result.stdout) == Status().report()
    assert result.stdout.count("\n") == 1


def test_config_errors_are_logged_as_json(tmp_path):
    result = serve(tmp_path, "--log-format", "json", config="[disks.a]\nsise = 1")
    assert result.exit_code == 2
    messages = [json.loads(line)["message"] for line in result.stderr.splitlines()]
    assert any("config.toml:2: disks.a.sise: " in message for message in messages)


def test_python_warnings_and_exceptions_are_logged_as_json(tmp_path, monkeypatch, application):
    """A warning, an exception in a thread, and one that ends the server."""

    def fail(where):
        raise ValueError(where)

    async def break_down(self):
        warnings.showwarning("old", DeprecationWarning, "module.py", 1)
        (thread := threading.Thread(target=fail, args=("thread",))).start()
        thread.join()
        fail("server")

    monkeypatch.setattr(application, "run_until_stopped", break_down)
    result = serve(tmp_path, "--log-format", "json")
    assert result.exit_code == 1
    _, _, warning, *errors = map(json.loads, result.stderr.splitlines())
    assert "DeprecationWarning: old" in warning["message"]
    assert [(error["event"], error["exception"]) for error in errors] == [
        ("internal_error", "ValueError: thread"),
        ("internal_error", "ValueError: server"),
    ]


def test_failed_start_exits_with_status_1(tmp_path, application):
    application.fault = "127.0.0.1:3260: Address already in use"
    result = serve(tmp_path)
    assert result.exit_code == 1
    assert result.stdout == ""
    assert 'event=start_failed error="127.0.0.1:3260: Address already in use"' in result.stderr
    assert application.calls == []


# --ready-file


@pytest.fixture
def ready(tmp_path):
    """The path of a stale ready file, as a killed server leaves it."""
    path = tmp_path / "ready.json"
    path.write_text("old")
    return path


def test_ready_file_exists_only_while_the_server_runs(tmp_path, monkeypatch, ready):
    found: list[object] = []
    monkeypatch.setattr(
        Application, "while_running", lambda _: found.append(json.loads(ready.read_text()))
    )
    assert serve(tmp_path, "--ready-file", str(ready)).exit_code == 0
    url = "iscsi://127.0.0.1:45123/iqn.2026-11.lab.example:x/0"
    assert found == [
        {"pid": os.getpid(), "portals": ["127.0.0.1:45123"], "urls": [url], "web": None}
    ]
    assert os.listdir(tmp_path) == ["config.toml"]


def test_ready_file_is_not_written_through_a_link(tmp_path, ready):
    """In /tmp, another user can create a link with the name of the temporary file."""
    (tmp_path / "other").write_text("linked")
    ready.with_name(f".{ready.name}.{os.getpid()}").symlink_to(tmp_path / "other")
    assert serve(tmp_path, "--ready-file", str(ready)).exit_code == 0
    assert (tmp_path / "other").read_text() == "linked"


def test_ready_file_of_a_later_server_is_not_removed(tmp_path, monkeypatch, ready):
    monkeypatch.setattr(Application, "while_running", lambda _: ready.write_text("new"))
    assert serve(tmp_path, "--ready-file", str(ready)).exit_code == 0
    assert ready.read_text() == "new"


def test_failed_start_removes_the_ready_file(tmp_path, application, ready):
    application.fault = "127.0.0.1:3260: Address already in use"
    assert serve(tmp_path, "--ready-file", str(ready)).exit_code == 1
    assert not ready.exists()


def test_unwritable_ready_file_stops_the_server(tmp_path, application):
    """Otherwise a program would wait for the file forever."""
    result = serve(tmp_path, "--ready-file", str(tmp_path / "missing" / "ready.json"))
    assert result.exit_code == 1
    assert "ready.json: No such file or directory" in result.stderr
    assert application.calls == []  # it never started


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lab.conf", "lab"])
def test_a_config_of_any_name_is_never_a_disk(tmp_path, application, name):
    path = tmp_path / name
    path.write_text(CONFIG.ljust(512))  # a multiple of the block size, so it could be served
    assert CliRunner().invoke(main, ["serve", str(path)]).exit_code == 0
    assert application.calls == ["run", "drain"]
    path.write_text("[targets]\nx = 1\n".ljust(512))
    refused = CliRunner().invoke(main, ["serve", str(path)])
    assert refused.exit_code == 2
    assert f"{path}:2: targets.x: " in refused.stderr
    assert [file.name for file in tmp_path.iterdir()] == [name]


def test_config_and_image_together_are_rejected(tmp_path):
    (tmp_path / "lab.conf").write_text(CONFIG)
    (tmp_path / "a.img").write_bytes(bytes(512))
    names = [str(tmp_path / name) for name in ("a.img", "lab.conf")]
    refused = CliRunner().invoke(main, ["serve", *names])
    assert "either one config file or disk images" in refused.stderr


@pytest.mark.slow
def test_require_disks_fails_the_start_if_a_disk_is_missing(tmp_path):
    """This uses a real server, because the fake has no disks."""
    config = tmp_path / "config.toml"
    config.write_text(
        '[server]\nportals = ["127.0.0.1:0"]\nweb = false\n[disks.a]\npath = "a.img"\n'
    )
    command = [sys.executable, "-m", "pyiscsi_target", "serve", config, "--require-disks"]
    done = run_tool(command, check=False)
    assert done.returncode == 1
    assert re.search("event=start_failed error=.*disk ..a..: .*no such file", done.stderr)


@pytest.mark.slow
def test_create_missing_recreates_a_deleted_image(tmp_path):
    """Without the option, an accidentally moved image must not be replaced by an empty one."""
    setup = Setup({"a": {"path": "a.img", "size": "1 MiB"}})
    with serving(setup, tmp_path):
        pass
    (tmp_path / "a.img").unlink()
    with serving(setup, tmp_path) as server:
        server.process.wait_for_line("event=disk_not_ready disk=a")
    assert not (tmp_path / "a.img").exists()
    (tmp_path / "A.img").write_bytes(b"full".ljust(1 << 20))
    with serving(setup, tmp_path, options=["--create-missing"]) as server:
        server.process.wait_for_line("event=disk_not_ready disk=a .*A.img")
    (tmp_path / "A.img").unlink()
    with serving(setup, tmp_path, options=["--create-missing", "--require-disks"]):
        assert (tmp_path / "a.img").stat().st_size == 1 << 20
