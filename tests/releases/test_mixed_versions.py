"""Commands and servers of different releases work together, as they must during an upgrade."""

import asyncio
import json
import shlex
import sys

import pytest

from pyiscsi_target.storage.images.snapshot_marks import read_label
from tests.releases import served
from tests.releases.sources import server_of, source_of
from tests.support.servers.server import ROOT, TARGET, portals_of
from tests.support.storage.backups import run
from tests.support.system.process import child

pytestmark = pytest.mark.slow

PREVIOUS = "6af8e314"
DISKS = {name: served.DISKS[name] for name in ("vhdx", "raw")}
NODE, OTHER_NODE = served.NODES[0], "iqn.2026-11.example.other:c"

# The commands that use the control socket, by the release that introduced them.
COMMANDS = {
    "1aff784": [
        "reservations config.toml",
        f"reservations config.toml --purge {NODE}",
        "disk resize raw 4MiB --config config.toml",
        "disk snapshot one vhdx raw --config config.toml",
        "disk restore one vhdx raw --force --config config.toml",
    ],
    "e1dec89": [
        "status config.toml --json",
        "events config.toml",
        "reload config.toml --dry-run",
        "reload config.toml",
        f"allow config.toml {OTHER_NODE}",
        "disk delete-snapshot one vhdx raw --config config.toml",
        "fault add config.toml --latency 1ms",
        "fault clear config.toml",
        "fault drop config.toml",
        "fault corrupt config.toml",
    ],
    "651490b": ["check config.toml"],
    "c9a2225": [
        f"deny config.toml {OTHER_NODE} --dry-run",
        "disk resize raw 5MiB --config config.toml --dry-run",
        "disk snapshot two raw --config config.toml --dry-run",
    ],
    "ea69f716": [
        "backup config.toml backups --format vhdx",
        "backup config.toml backups --format vhdx",
        "backups verify config.toml backups",
        "backups restore config.toml backups raw --force",
        "backups forget config.toml backups",
        "initiator list config.toml",
        f"target disable config.toml {TARGET}",
        f"target enable config.toml {TARGET}",
    ],
    "756d7015": [
        "health config.toml",
        "schedule add config.toml nightly nightly --time 03:00",
        "schedule list config.toml",
        "schedule remove config.toml nightly",
        "disk describe config.toml raw scratch",
        "disk list config.toml --disk raw",
        f"target change config.toml {TARGET} --alias lab",
    ],
    "79b5e216": [
        "disk snapshot three vhdx --description text --config config.toml",
        "schedule add-snapshots config.toml hourly vhdx --every 1",
        "schedule remove config.toml hourly",
        "notification list config.toml",
        "portal list config.toml",
        "backup config.toml copies",
        "backups restore config.toml copies vhdx --as-copy --name copy",
    ],
    "5eb09ece": [
        "disk change config.toml raw --set max_iops=5000",
        "disk change-snapshot three vhdx --description other --config config.toml",
        "settings list config.toml --disk raw",
        "settings change config.toml --set memory_limit=512MiB",
        f"target change config.toml {TARGET} --set queue_depth=64",
    ],
    "eb8296e2": [
        "disk change config.toml raw --set io_route=threads",
        "settings list config.toml --disk raw --json",
    ],
    "df433d95": [
        "disk snapshot four vhdx raw --config config.toml",
        "disk restore four vhdx raw --with-reservations --force --config config.toml",
    ],
    "9e989069": ["disk restore four vhdx raw --config config.toml"],
    "e453a927": ["disk snapshots --config config.toml"],
    "8172b354": ["reservations config.toml --json"],
    "c82e0c0e": ["disk rescue config.toml"],
    "f119708f": ["disk rescue --config config.toml"],
    "07cf4d9c": ["disk delete-snapshot four vhdx --dry-run --config config.toml"],
    "f622c3bc": ["disk delete-snapshot four vhdx --config config.toml"],
    "c83fa647": ["disk change config.toml raw --reset max_iops"],
    PREVIOUS: ["disk snapshots --json --config config.toml"],
}
NEWEST_FIRST = [*reversed(COMMANDS)]  # CI runs only the previous release
# One process runs them all, because starting each release's program takes seconds.
DRIVER = """
import json, sys
import pyiscsi_target
from pyiscsi_target.cli import main

assert pyiscsi_target.__file__.startswith(sys.argv[1]), pyiscsi_target.__file__
for command in json.loads(sys.argv[2]):
    try:
        main(command)
    except SystemExit as end:
        assert not end.code, command
"""


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(served, "DISKS", DISKS)
    (tmp_path / "served").mkdir()
    config = served.write_config(tmp_path / "served")
    text = config.read_text().replace('"*"', '"iqn.2026-11.example.test:*"')
    config.write_text(text.replace("[server]", "[server]\nweb = false"))
    return config.parent


def commands_of(release):
    releases = [*COMMANDS][: [*COMMANDS].index(release) + 1]
    return [command for one in releases for command in COMMANDS[one]]


def adapt_config(source, folder):
    if not (source / "pyiscsi_target/web").exists():  # the first release rejects this key
        config = folder / "config.toml"
        config.write_text(config.read_text().replace("web = false", ""))


def run_commands(source, folder, commands):
    adapt_config(source, folder)
    arguments = str(source), json.dumps([*map(shlex.split, commands)])
    command = [sys.executable, "-c", DRIVER, *arguments]
    with child(command, cwd=folder, env={"PYTHONPATH": str(source)}) as process:
        assert process.wait(timeout_s=300) == 0, process.output


def serve(source, folder, cli=None, commands=()):
    """Write to the disks and run `cli`'s commands, if any. Return what hosts then see."""
    with server_of(source, folder) as server:
        server.wait_for_line(r"event=ready\b", timeout_s=120)
        if cli is not None:
            asyncio.run(served.use(portals_of(server)))
            before = asyncio.run(served.look(portals_of(server)))
            run_commands(cli, folder, commands)
        seen = asyncio.run(served.look(portals_of(server)))
        assert server.stop() == 0
        assert not server.matches(r"event=(internal_error|control_failed)\b"), server.output
    if cli is not None:
        assert seen["raw"]["size"] == 4 << 20
        for name in DISKS:
            assert seen[name]["data"] == before[name]["data"]
            assert len(seen[name]["registrations"]) == len(before[name]["registrations"]) - 1
    return seen


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("release", NEWEST_FIRST)
def test_older_commands_control_the_new_server(folder, release):
    serve(ROOT, folder, source_of(release), commands_of(release))


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("release", NEWEST_FIRST[:2])
def test_new_commands_control_an_older_server(folder, release):
    serve(source_of(release), folder, ROOT, commands_of(release))


def test_new_commands_ask_to_restart_the_first_release(folder):
    source = source_of("1aff784")
    adapt_config(source, folder)
    program = [sys.executable, "-m", "pyiscsi_target"]
    with server_of(source, folder) as server:
        server.wait_for_line(r"event=ready\b", timeout_s=120)
        with child([*program, "stop", "config.toml"], cwd=folder) as command:
            assert command.wait(timeout_s=120) == 1
            assert command.matches(r"version 0\.1\.0.*systemctl"), command.output
        assert server.stop() == 0


def test_older_server_refuses_to_restore_reservations(folder):
    older = source_of("eb8296e2")
    config = "--config", folder / "config.toml"
    with server_of(older, folder) as server:
        server.wait_for_line(r"event=ready\b", timeout_s=120)
        run("disk", "snapshot", "old", "raw", *config)
        restore = "disk", "restore", "old", "raw", "--with-reservations", *config
        assert "does not support --with-reservations" in run(*restore, "--force", status=1)
        assert not server.matches("snapshot_restored")
        assert server.stop() == 0
    assert "no readable record" in run(*restore, status=1)

    # The older release reads a new label, and drops the record when it rewrites that.
    run("disk", "snapshot", "new", "raw", "--description", "kept", *config)
    run("disk", "restore", "new", "raw", "--with-reservations", *config)
    run_commands(older, folder, ["disk change-snapshot new raw --keep --config config.toml"])
    assert "kept" in run("disk", "snapshots", "raw", *config)
    restore = "disk", "restore", "new", "raw", "--with-reservations", *config
    assert "no readable record" in run(*restore, status=1)


def test_previous_release_keeps_the_length_in_a_raw_snapshots_label(folder):
    (folder / "data.img").write_bytes(bytes(4096))
    run("disk", "snapshot", "one", folder / "data.img", "--description", "kept")
    commands = ["disk restore one data.img", "disk change-snapshot one data.img --description new"]
    run_commands(source_of(PREVIOUS), folder, commands)
    label = read_label(folder / "data@one.img")
    assert (label.description, label.raw_bytes) == ("new", 4096)


def test_downgrade_keeps_disks_snapshots_and_backups(folder):
    previous = source_of(PREVIOUS)
    commands = [*commands_of(PREVIOUS), "disk snapshot kept vhdx raw --config config.toml"]
    seen = serve(ROOT, folder, ROOT, commands)
    commands = [
        "check config.toml",
        "backups verify config.toml backups",
        "backup config.toml backups --format vhdx",
        "backups restore config.toml backups vhdx --force",
        "disk restore kept vhdx raw --config config.toml",
    ]
    run_commands(previous, folder, commands)
    assert serve(previous, folder) == seen
