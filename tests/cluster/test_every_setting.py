"""A change of any setting that is accepted without a warning still works after a restart.

The cases are generated from the list of settings, with values that follow from each one's type.
"""

import contextlib
import json
import re
import shlex
import socket
import ssl
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.hosting.web_secrets.certificate import Certificate
from pyiscsi_target.cli import main
from pyiscsi_target.client import (
    ClientError,
    Credentials,
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from pyiscsi_target.config.editing.settings import Setting, as_text, settings_of
from pyiscsi_target.config.model import DiskConfig, InitiatorRule, ServerConfig, TargetConfig
from pyiscsi_target.config.values import Endpoint
from tests.support.servers.live import run_on_server_loop
from tests.support.servers.server import TARGET, serve_command, toml_document
from tests.support.system.network import network_namespace, reserved_port
from tests.support.system.process import Child, child

TIMEOUT_S = 400  # the web process has a low priority, so a busy machine starts it very slowly
pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)

PREVENTING = {"read_only=true", "web=false"}
"""The settings whose purpose is that the owner cannot write, or that there is no web UI."""

SECRET, KEY, MISSING_ADDRESS = "secret-of-nodes", 7, "192.0.2.1"
OWNER, RIVAL = (
    Initiator(f"iqn.2026-11.example.test:{name}", credentials=Credentials("node", SECRET.encode()))
    for name in ("owner", "rival")
)
PATHS = ((OWNER, "127.0.0.2"), (RIVAL, "127.0.0.1"), (RIVAL, "127.0.0.2"))

COMMANDS = {
    ServerConfig: ("settings", "change"),
    DiskConfig: ("disk", "change", "data"),
    TargetConfig: ("target", "change", TARGET),
    InitiatorRule: ("target", "change", TARGET, "--initiator", OWNER.name),
}
RESET = None  # instead of a value
WELL_KNOWN_PORTS = {"portals", "web"}  # by default, so a reset needs a private network
FIRST = ("header_digest=required", "portals=0.0.0.0:{port}", "parent_folders", "metrics={busy}")
"""The cases that run in CI."""


def values_of(setting: Setting) -> list[str]:
    """Return a valid value, followed by other valid ones and plausible but wrong ones."""
    types = setting.types
    if setting.choices:
        return setting.choices
    if Endpoint in types:
        valid = ["127.0.0.1:{free}", "{busy}", f"{MISSING_ADDRESS}:{{free}}", "127.0.0.1:{port}"]
        lists = ["127.0.0.2:{port},127.0.0.1:{port}", "0.0.0.0:{port}", "[]"]
        return valid + (lists if setting.is_list else ["false"])
    if setting.is_path:
        return ["{root}/golden", "typo.pem", "{root}/golden,{root}/other", '["golden"]']
    if int in types:
        names = ("ge", "le")
        limits = [getattr(one, name, None) for one in setting.field.metadata for name in names]
        return ["4096", "100", "1 GiB", *(as_text(one) for one in limits if one is not None)]
    if float in types:
        return ["100", "100000"]  # a short timeout would depend on the load of the machine
    if str in types:
        return ["true", "true alert", '["true", "alert"]', "typo"]
    raise AssertionError(f"add values for the type of {setting.key}: {types}")


def cases() -> list[object]:
    found = []
    for model in COMMANDS:
        for setting in settings_of(model).values():
            for value in (*dict.fromkeys(values_of(setting)), RESET):
                name = setting.key if value is RESET else f"{setting.key}={value}"
                marks = [pytest.mark.slow if name in FIRST else pytest.mark.exhaustive]
                case_id = f"{model.__name__}-{name}"
                found.append(pytest.param(model, setting, value, id=case_id, marks=marks))
    return found


@dataclass
class Lab:
    """A server with CHAP, a reservation, two portals, a differencing disk and an HTTPS web UI."""

    root: Path
    port: int
    placeholders: dict[str, object]
    has_own_network: bool

    def run(self, *words: str) -> dict:
        arguments = [*words, "--config", str(self.root / "config.toml"), "--json"]
        return json.loads(CliRunner().invoke(main, arguments, catch_exceptions=False).stdout)

    def install(self) -> None:
        golden = self.root / "golden"
        golden.mkdir()
        (self.root / "disks").mkdir()
        for words in (
            f"disk create {golden}/base.vhdx --size 64MiB",
            f"disk create {self.root}/disks/data.vhdx --parent {golden}/base.vhdx",
        ):
            result = CliRunner().invoke(main, shlex.split(words))
            assert result.exit_code == 0, result.output
        certificate = Certificate.choose(golden, None, None)
        certificate.load("127.0.0.1")
        pem = b"".join(file.read_bytes() for file in sorted(golden.glob("*.pem")))
        (self.root / "web.pem").write_bytes(pem)
        (self.root / "secret").touch(0o600)
        (self.root / "secret").write_text(SECRET)
        server = {
            "portals": [f"127.0.0.1:{self.port}", f"127.0.0.2:{self.port}"],
            "parent_folders": ["golden"],
            "web": "127.0.0.1:0",
            "web_https": True,
            "web_certificate": "web.pem",
        }
        target = {
            "luns": {0: "data"},
            "initiators": [OWNER.name, RIVAL.name],
            "chap": {"user": "node", "secret_file": "secret"},
        }
        disk = {"path": "disks/data.vhdx"}
        tables = {"server": server, "disks.data": disk, f'targets."{TARGET}"': target}
        (self.root / "config.toml").write_text(toml_document(tables))

    @contextlib.contextmanager
    def serving(self) -> Iterator[Child]:
        config, is_forked = self.root / "config.toml", not self.has_own_network
        command = ["serve", config] if is_forked else serve_command(config)
        with child(command, cwd=self.root, is_forked=is_forked) as process:
            process.wait_for_line(r"event=ready\b")
            yield process
            assert process.stop() == 0, process.output

    @contextlib.asynccontextmanager
    async def hosts(self):
        """Log in all hosts, and yield the owner's session."""
        async with contextlib.AsyncExitStack() as stack:
            sessions = [
                await stack.enter_async_context(
                    Session.connect(Portal(host, self.port), TARGET, node, timeout_s=TIMEOUT_S)
                )
                for node, host in PATHS
            ]
            for session in sessions:
                await session.ready(0)
            yield sessions[0]

    async def change(self, model: type, setting: Setting, value: str | None) -> dict:
        """Change a setting while the hosts are connected, with --force if that is required."""
        async with self.hosts() as owner:
            await Reservations(owner, 0).register(KEY)
            await Reservations(owner, 0).reserve(KEY, ReservationType.WRITE_EXCLUSIVE)
            is_set = re.search(rf"^{setting.key} =", (self.root / "config.toml").read_text(), re.M)
            if value is RESET and not is_set:
                self._change(model, "--set", f"{setting.key}={values_of(setting)[0]}")
            if value is RESET:
                return self._change(model, "--reset", setting.key)
            return self._change(model, "--set", f"{setting.key}={value}")

    def _change(self, model: type, option: str, text: str) -> dict:
        words = (*COMMANDS[model], option, text.format(**self.placeholders))
        result = self.run(*words)
        return self.run(*words, "--force") if result.get("error_kind") == "in_use" else result

    async def failures(self, server: Child) -> list[str]:
        """Return what does not work."""
        failures = []
        try:
            async with self.hosts() as owner:
                await owner.write(0, 0, bytes(4096), fua=True)
        except (ClientError, OSError) as error:
            failures.append(f"hosts: {error!r}")
        settings = tomllib.loads((self.root / "config.toml").read_text())["server"]
        if settings.get("web") is False or not _web_ui_responds(server):
            failures.append("no web UI")
        if settings.get("on_problem") and not self.run("notify")["ok"]:
            failures.append("on_problem fails")
        return failures


def _web_ui_responds(server: Child) -> bool:
    found = server.wait_for_line(r"event=(?:web url=(\S+)|no_web)")[1]
    if found is None:
        return False
    url = urlsplit(found)
    connection = HTTPConnection(url.netloc, timeout=TIMEOUT_S)
    if url.scheme == "https":
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(url.netloc, timeout=TIMEOUT_S, context=context)
    if url.hostname == MISSING_ADDRESS:  # bound, but not ours to connect to
        return False
    with contextlib.closing(connection):
        connection.request("GET", "/")
        return connection.getresponse().status == 200


@contextlib.contextmanager
def new_lab(root: Path, *, has_own_network: bool) -> Iterator[Lab]:
    with (
        network_namespace() if has_own_network else contextlib.nullcontext(),
        reserved_port() as port,
        reserved_port() as free,
        socket.create_server(("127.0.0.1", 0)) as other_program,
    ):
        busy = f"127.0.0.1:{other_program.getsockname()[1]}"
        placeholders = {"root": root, "port": port, "free": free, "busy": busy}
        lab = Lab(root, port, placeholders, has_own_network)
        lab.install()
        yield lab


@pytest.mark.parametrize(("model", "setting", "value"), cases())
def test_a_change_without_a_warning_survives_a_restart(tmp_path, model, setting, value):
    has_own_network = value is RESET and setting.key in WELL_KNOWN_PORTS
    with new_lab(tmp_path, has_own_network=has_own_network) as lab:
        with lab.serving():
            result = run_on_server_loop(lab.change(model, setting, value))
        print(result)
        is_preventing = f"{setting.key}={value}" in PREVENTING
        if not is_preventing and (result["warnings"] or not result["ok"]):
            assert result["warnings"] or result["errors"]
            return
        with lab.serving() as server:
            failures = run_on_server_loop(lab.failures(server))
    assert len(failures) == is_preventing, failures


def test_every_setting_has_values_and_the_named_cases_exist():
    names = {case.id.partition("-")[2] for case in cases()}
    assert {*FIRST, *PREVENTING, *WELL_KNOWN_PORTS} <= names
