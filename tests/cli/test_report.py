"""`pyiscsi-target report`: the support bundle, which must not contain secrets."""

import json
import os
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from threading import Event, Thread

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.cli.report import parts as sources
from pyiscsi_target.util.threads import run_in_thread
from tests.support.servers.server import TARGET, Setup, serving

SECRET, MUTUAL, DISCOVERY = "Correct-Horse-1", 'battery"st\\ple', "discovery&-13"
NOTE, PASTED, GUESSED = "old: Tr0ub4dor-and-3", "Pasted-in-place-9", "unknown-key-pw-7"
SECRETS = (SECRET, MUTUAL, DISCOVERY, NOTE, PASTED, GUESSED)


def run_report(config, *options):
    return CliRunner().invoke(main, ["report", str(config), *options], catch_exceptions=False)


def parts(config):
    """Create a support bundle, and return its files."""
    archive = config.with_suffix(".zip")
    result = run_report(config, "--output", str(archive))
    assert result.exit_code == 0, result.output
    with zipfile.ZipFile(archive) as file:
        found = {name: file.read(name).decode() for name in file.namelist()}
    assert_no_secret(json.dumps(found) + "".join(found.values()) + result.output)
    return found


def assert_no_secret(text):
    """Check for each secret as plain text, and escaped once or twice for JSON or TOML."""
    for secret in SECRETS:
        for encoded in (secret, quoted := json.dumps(secret)[1:-1], json.dumps(quoted)[1:-1]):
            assert encoded not in text


@pytest.fixture
def setup(tmp_path):
    def chap(user, secret):
        file = tmp_path / f"{user}.secret"
        file.write_text(secret, encoding="utf-8")
        file.chmod(0o600)
        return {"user": user, "secret_file": file.name}

    return Setup(
        {
            "data": {"path": "data.vhdx", "size": "64 MiB"},
            "memory": {"path": "ram:", "size": "4 KiB"},
        },
        target={"chap": [chap("node", SECRET)], "mutual_chap": chap("target", MUTUAL)},
        server={"discovery": {"chap": chap("seeker", DISCOVERY)}, "web": "127.0.0.1:0"},
    )


@pytest.mark.slow
def test_report_includes_the_status_of_a_running_server(setup, tmp_path):
    with serving(setup, tmp_path) as server:
        server.web()
        token = (tmp_path / "state" / "web" / "token").read_text(encoding="ascii").strip()
        found = parts(tmp_path / "config.toml")
    assert token not in "".join(found.values())
    status = json.loads(found["status.json"])
    assert [disk["name"] for disk in status["disks"]] == ["data", "memory"]
    assert "event=ready" in found["events.txt"]
    assert json.loads(found["reservations.json"])["running"] is True
    assert "in use" in json.loads(found["images.json"])["data"]["problem"]
    assert 'user = "node"' in found["config.toml"]
    assert "secret_file" in found["config.toml"]
    assert "node.secret" not in "".join(found.values())


@pytest.mark.slow
def test_report_inspects_the_images_of_a_stopped_server(setup, tmp_path):
    with serving(setup, tmp_path):
        pass
    found = parts(tmp_path / "config.toml")
    assert "no server is running" in found["status.json"]
    assert json.loads(found["reservations.json"])["running"] is False
    image = json.loads(found["images.json"])["data"]
    assert image["findings"] == []
    assert image["chain"][0]["size_bytes"] == 64 << 20
    assert found["check.txt"] == "no problems found\n"
    assert json.loads(found["system.json"])["packages"]["pydantic"]


def test_report_includes_the_findings_for_a_damaged_image(setup, tmp_path):
    (tmp_path / "data.vhdx").write_bytes(b"vhdxfile" + bytes(1 << 20))
    config = setup.write(tmp_path)
    found = json.loads(parts(config)["images.json"])
    assert found["data"]["findings"]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "line",
    [
        f'password = "{GUESSED}"',
        f'chap = "node:{GUESSED}"',
        f'chap = {{ user = "node", password = "{GUESSED}" }}',
        f'chap = {{ user = "node", secret_file = "{PASTED}" }}',
        f'chap = [{{ user = "node", secret_file = ["{PASTED}"] }}]',
        f'chap = {{ user = "node", secret_file = "{PASTED}',  # invalid TOML
        f"password = {GUESSED}",
    ],
)
def test_secret_written_in_the_config_is_not_included(tmp_path, line):
    config = tmp_path / "config.toml"
    config.write_text(f'# {NOTE}\n[targets."{TARGET}"]\n{line}\n', encoding="utf-8")
    found = parts(config)
    assert "config.toml:3" in found["check.txt"]
    is_valid = line == f'chap = {{ user = "node", secret_file = "{PASTED}" }}'  # a missing file
    assert ("status.json" in found) == is_valid


def test_secrets_are_replaced_wherever_they_occur(setup, tmp_path, monkeypatch):
    """The log simulates messages that quote them."""
    lines = [f"login with {secret}!" for secret in (SECRET, MUTUAL, DISCOVERY)]
    monkeypatch.setattr(sources, "journal", lambda: lines)
    assert parts(setup.write(tmp_path))["log.txt"] == "login with (redacted)!\n" * 3


@pytest.mark.slow
def test_hanging_or_failing_part_does_not_affect_the_others(setup, tmp_path, monkeypatch):
    def fail():
        raise ZeroDivisionError

    async def run_part(call):
        """A healthy part blocks the event loop, so that the short limit cannot interrupt it."""
        if call is sources.journal:
            return await run_in_thread(call)
        with ThreadPoolExecutor() as threads:
            return threads.submit(call).result()

    released = Event()
    monkeypatch.setattr("pyiscsi_target.cli.report.PART_LIMIT_S", 0.05)
    monkeypatch.setattr("pyiscsi_target.cli.report.run_in_thread", run_part)
    monkeypatch.setattr(sources, "journal", released.wait)
    monkeypatch.setattr(sources, "system", fail)
    try:
        found = parts(setup.write(tmp_path))
    finally:
        released.set()
    assert found["log.txt"] == "timed out after 0.05 s\n"
    assert "ZeroDivisionError" in found["system.json"]
    assert 'user = "node"' in found["config.toml"]


def test_existing_output_file_is_not_overwritten(setup, tmp_path):
    config = setup.write(tmp_path)
    result = run_report(config, "--output", str(config))
    assert result.exit_code == 1
    assert "already exists" in result.output


@pytest.mark.parametrize(("name", "why"), [("missing.toml", "No such file"), ("", "directory")])
def test_unreadable_config_is_an_error(tmp_path, name, why):
    result = run_report(tmp_path / name, "--output", str(tmp_path / "report.zip"))
    assert result.exit_code == 2
    assert "cannot be read" in result.output
    assert why in result.output
    assert list(tmp_path.iterdir()) == []


@pytest.mark.skipif(sys.platform == "win32", reason="needs FIFOs")
def test_config_can_be_read_from_a_pipe(setup, tmp_path, monkeypatch):
    """It can be read only once."""
    monkeypatch.chdir(tmp_path)  # the base for its relative paths
    pipe, text = tmp_path / "pipe", setup.write(tmp_path).read_bytes()
    os.mkfifo(pipe)
    writer = Thread(target=pipe.write_bytes, args=(text,))
    writer.start()
    found = parts(pipe)
    writer.join()
    assert "[disks.data]" in found["config.toml"]
    assert "no targets" not in found["check.txt"]
    assert set(json.loads(found["images.json"])) == {"data", "memory"}
