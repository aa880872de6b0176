"""The names in a server's output: JSON, metrics, log events and the web API.

A server serves two disks to two nodes, which write, reserve and lose power. Then every command that
prints JSON is run. Nothing here may import `pyiscsi_target` at module level, because the caller
decides which release is imported.
"""

import asyncio
import io
import json
import sys
import tempfile
from collections.abc import Mapping
from contextlib import chdir, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from tests.support.servers.server import TARGET, toml_document
from tests.support.system.process import child

SIZE = 64 << 20
DISKS: Mapping[str, Mapping[str, Any]] = {
    "image": {"path": "image.vhdx", "size": SIZE},
    "raw": {"path": "raw.img", "size": SIZE},
}
SERVER = {"portals": ["127.0.0.1:0"], "state_dir": "state", "drain_timeout_s": 1}
NODES = "iqn.2026-11.example.test:a", "iqn.2026-11.example.test:b"
# The values of all other labels are names that alert rules and dashboards may match.
_LABELS_OF_THIS_SETUP = ("disk", "target", "lun", "initiator", "version", "python")

# Commands with --json, and their arguments. Those without it prepare for the next one.
COMMANDS = (
    ("status", "config.toml"),
    ("events", "config.toml"),
    ("allow", "config.toml"),
    ("fault add", "config.toml --disk raw --latency 1ms --command verify"),
    ("fault list", "config.toml"),
    ("status", "config.toml"),
    ("fault clear", "config.toml"),
    ("reload", "config.toml"),
    ("reservations", "config.toml"),
    ("reservations", f"config.toml --purge {NODES[1]}"),
    ("disk snapshot", "before image --config config.toml"),
    ("disk snapshots", "image --config config.toml"),
    ("disk restore", "before image --force --alone --config config.toml"),
    ("disk delete-snapshot", "before image --config config.toml"),
    ("disk create", "other.vhdx --size 64MiB"),
    ("disk info", "other.vhdx"),
    ("disk check", "other.vhdx"),
    ("validate", "URL --allow-writes --challenge-wait 0"),
)
HAVE_NO_JSON = (
    "fault add",
    "fault clear",
    "disk snapshot",
    "disk restore",
    "disk delete-snapshot",
    "disk create",
)


def server_names(source):
    with tempfile.TemporaryDirectory() as folder:
        yield from _names_in(Path(folder).resolve(), source)


def _names_in(folder, source):
    config = folder / "config.toml"
    modules = ("model", "server", "tables/server")
    models = [source / f"pyiscsi_target/config/{name}.py" for name in modules]
    keys = "".join(model.read_text() for model in models if model.exists())
    keys = keys or " metrics: "  # 1aff784 had no `web`
    pages = [key for key in ("web", "metrics") if f" {key}: " in keys]
    server_table = {**SERVER, **dict.fromkeys(pages, "127.0.0.1:0")}
    tables: dict[str, Mapping[str, Any]] = {"server": server_table}
    tables |= {f"disks.{name}": disk for name, disk in DISKS.items()}
    tables[f'targets."{TARGET}"'] = {"luns": dict(enumerate(DISKS)), "initiators": ["*"]}
    tables[f'targets."{TARGET}-closed"'] = {}  # causes a warning
    config.write_text(toml_document(tables))
    program = [sys.executable, "-m", "pyiscsi_target", "serve", config, "--log-format", "json"]
    with child(program, cwd=folder, env={"PYTHONPATH": str(source)}) as server:
        server.wait_for_line(r'"event": "ready"')
        portal = server.wait_for_line(r'"event": "listening".*"portal": "([^"]+)"')[1]
        asyncio.run(_use_disks(portal, folder))
        for name, arguments in COMMANDS:
            arguments = arguments.replace("URL", f"iscsi://{portal}/{TARGET}/0")
            options = [] if name in HAVE_NO_JSON else ["--json"]
            command = [*name.split(), *arguments.split(), *options]
            yield from _in_lines(_run(command, folder), f"json {name}")
        for page in pages:
            field = "url" if page == "web" else "address"
            url = server.wait_for_line(rf'"event": "{page}".*"{field}": "([^"]+)"')[1]
            yield from _page(url if "//" in url else f"http://{url}")
        assert server.stop() == 0
    yield from _logged(server)


def _run(command, folder):
    """Run a command in this process, which is faster, and return its output."""
    from pyiscsi_target.cli import main

    printed = io.StringIO()
    quiet = redirect_stderr(io.StringIO())
    # SystemExit is also raised if this release lacks the command.
    with chdir(folder), redirect_stdout(printed), quiet, suppress(SystemExit):
        main(command, prog_name="pyiscsi-target")
    return printed.getvalue()


async def _use_disks(portal, folder):
    """One node writes, reserves and loses power. The other takes over the disk."""
    from pyiscsi_target.client import (
        CommandFailed,
        Initiator,
        LoginRefused,
        Portal,
        Reservations,
        ReservationType,
        Session,
    )

    kind = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
    host, _, port = portal.rpartition(":")
    sessions = [Session.connect(Portal(host, int(port)), TARGET, Initiator(name)) for name in NODES]
    async with sessions[0] as a, sessions[1] as b:
        for session in (a, b):
            await session.ready(0)
        await Reservations(a, 0).register(0xA)
        await Reservations(a, 0).reserve(0xA, kind)
        await a.write(0, 0, bytes(512), fua=True)
        await a.read(0, 0, 1)
        with suppress(CommandFailed):
            await b.write(0, 0, bytes(512))
        _run(["status", "config.toml"], folder)  # a path can be lost only after it has been seen
        a.drop()
        await Reservations(b, 0).register(0xB)
        await Reservations(b, 0).preempt(0xB, 0xA, kind)
        await b.write(0, 0, bytes(512), fua=True)
    with suppress(LoginRefused):  # so that the status has an alert, although the cluster is off
        await Session.connect(Portal(host, int(port)), f"{TARGET}-unknown", Initiator(NODES[0]))


def _in_lines(text, name):
    """Yield the keys of a JSON document, or of JSON lines."""
    try:
        values = [json.loads(text)]
    except ValueError:
        values = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
    for value in values:
        yield from _keys(value, name)


def _keys(value, name, path=""):
    """Yield key paths such as `disks[].name`. Keys that are user-chosen names become `*`."""
    if isinstance(value, dict):
        for key, item in value.items():
            known = "*" if key in (*DISKS, *NODES) else key
            yield f"{name}: {path}{known}"
            if key != "figures":  # these depend on what a check could measure
                yield from _keys(item, name, f"{path}{known}.")
    elif isinstance(value, list):
        for item in value:
            yield from _keys(item, name, f"{path.removesuffix('.')}[].")


def _page(address):
    """Yield the names in the web API and in the metrics."""
    yield "url GET /metrics: "
    with urlopen(f"{address.removesuffix('/')}/metrics") as answer:
        families = [*text_string_to_metric_families(answer.read().decode())]
    for family in families:
        for sample in family.samples:
            if sample.name.endswith("_created"):
                continue  # some versions of the library add it
            yield f"metric {sample.name}: "
            for label, value in sample.labels.items():
                yield f"metric {sample.name}: {label}"
                # Which operations have had to wait depends on the page cache.
                varies = (family.name, label) == ("pyiscsi_command_wait_seconds", "operation")
                if label not in _LABELS_OF_THIS_SETUP and not varies:
                    yield f"metric {sample.name}: {label}={value}"
    try:
        with urlopen(f"{address.removesuffix('/')}/api/openapi.json") as answer:
            api = json.load(answer)
    except HTTPError:  # this address has only the metrics
        return
    for name, schema in api.get("components", {}).get("schemas", {}).items():
        if name.endswith("ValidationError"):
            continue  # FastAPI defines these, and its versions differ
        yield f"schema {name}: "
        yield from (f"schema {name}: {key}" for key in schema.get("properties", ()))
    for path, methods in api["paths"].items():
        for method, operation in methods.items():
            yield from _operation(operation, f"url {method.upper()} {path}", api)


def _operation(operation, name, api):
    yield f"{name}: "
    for parameter in operation.get("parameters", ()):
        yield f"{name}: {parameter['name']}"
        if parameter.get("required"):
            yield f"needs {name}: {parameter['name']}"
    body = operation.get("requestBody", {}).get("content", {})
    answer = operation["responses"].get("200", {}).get("content", {})
    for content, where in ((body, ""), (answer, "-> ")):
        for one in content.values():
            yield from _schema(one.get("schema", {}), name, where, api)


def _schema(schema, name, path, api):
    if "$ref" in schema:
        schema = api["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    for key, value in schema.get("properties", {}).items():
        yield f"{name}: {path}{key}"
        if key in schema.get("required", ()) and not path.startswith("->"):
            yield f"needs {name}: {path}{key}"
        yield from _schema(value, name, f"{path}{key}.", api)
    for one in (*schema.get("anyOf", ()), *schema.get("allOf", ())):
        yield from _schema(one, name, path, api)
    if "items" in schema:
        yield from _schema(schema["items"], name, f"{path.removesuffix('.')}[].", api)


def _logged(server):
    """Yield the logged events and their fields."""
    for line in server.lines:
        fields = json.loads(line)
        name = fields.pop("event")
        yield f"event {name}: "
        yield from (f"event {name}: {field}" for field in fields if field not in _OF_ALL_EVENTS)


_OF_ALL_EVENTS = ("time", "level", "left_out")  # left_out: after rate limiting
