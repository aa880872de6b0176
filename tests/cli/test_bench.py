"""`bench` measures the disks of any target, and destroys no data."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.support.protocol.redirecting import TWO_PORTALS, redirect_to_second_portal
from tests.support.servers.live import config_of
from tests.support.servers.live import serving as serving_here
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import MIB

SHORT = ("--seconds", "0.1")
CONTENT = b"data that somebody needs".ljust(512, b"\0")


def run(*arguments):
    return CliRunner().invoke(main, ["bench", *map(str, arguments)])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The server's directory."""
    return tmp_path_factory.mktemp("server")


@pytest.fixture(scope="module")
def server(folder):
    disks = {name: {"path": f"{name}.img", "serial": name.upper()} for name in ("new", "full")}
    for name in disks:
        image = CONTENT + bytes(8 * MIB - 512)
        (folder / f"{name}.img").write_bytes(image if name == "full" else bytes(8 * MIB))
    with serving(Setup({**disks, "empty": {"path": "ram:", "size": 8 * MIB}}), folder) as running:
        yield running


@pytest.mark.slow
def test_default_benchmark_only_reads(server, folder):
    before = (folder / "full.img").read_bytes()
    result = run(server.url(1), *SHORT, "--json")
    assert result.exit_code == 0, result.output
    loads = json.loads(result.stdout)
    assert [load["writes"] for load in loads] == [False] * 4
    for load in loads:
        (disk,) = load["disks"]
        assert disk["url"] == server.url(1)
        assert disk["commands_per_second"] > 0
        assert disk["latency_s"]["p50"] <= disk["latency_s"]["p99"] <= disk["latency_s"]["p99.9"]
    assert (folder / "full.img").read_bytes() == before


@pytest.mark.slow
def test_two_targets_are_compared(server, tmp_path):
    other = tmp_path / "other.img"
    other.write_bytes(CONTENT * 8192)
    with tgtd([other]) as tgt:
        result = run(server.url(1), tgt.url(1), *SHORT)
    assert result.exit_code == 0, result.output
    assert f"A: {server.url(1)}" in result.stdout
    assert f"B: {tgt.url(1)}" in result.stdout
    rows = [line for line in result.stdout.splitlines() if "queue depth" in line]
    assert len(rows) == 4


def test_url_without_a_lun_selects_the_first_disk(tmp_path):
    """LUN 0 of tgtd is a controller."""
    image = tmp_path / "disk.img"
    image.write_bytes(CONTENT * 8192)
    with tgtd([image]) as tgt:
        result = run(tgt.url().removesuffix("/0"), *SHORT, "--json")
        assert result.exit_code == 0, result.output
        assert json.loads(result.stdout)[0]["disks"][0]["url"] == tgt.url(1)
        result = run(tgt.url(0), *SHORT)
    assert result.exit_code == 1
    assert "LUN 0 is not a disk; available LUNs: 1" in result.output


@pytest.mark.slow
def test_an_empty_disk_may_be_written(server, folder):
    result = run(server.url(0), *SHORT, "--allow-writes", "--json")
    assert result.exit_code == 0, result.output
    assert sum(load["writes"] for load in json.loads(result.stdout)) == 3
    assert any((folder / "new.img").read_bytes())


def test_an_empty_disk_gets_a_warning(server):
    assert "appears to be empty" in run(server.url(2), *SHORT).stderr


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        (["iscsi://127.0.0.1:1/iqn.2026-11.example.test:none"], 1, "127.0.0.1:1"),
        (["http://127.0.0.1/"], 2, "is not of the form iscsi://"),
        (["iscsi://127.0.0.1/iqn.2026-11.example.test:a"] * 3, 2, "one or two"),
        (["iscsi://127.0.0.1/iqn.2026-11.example.test:a", "--overwrite", "X"], 2, "--allow-writes"),
    ],
)
def test_invalid_or_unreachable_target_is_an_error(arguments, status, message):
    result = run(*arguments)
    assert result.exit_code == status
    assert message in result.output
    assert "Traceback" not in result.output


@pytest.mark.slow
async def test_redirect_is_followed_and_reported(tmp_path):
    async with serving_here(config_of(tmp_path, server=TWO_PORTALS), tmp_path) as live:
        url = f"iscsi://{redirect_to_second_portal(live)}/{TARGET}/0"
        result = await asyncio.to_thread(run, url, *SHORT, "--json")
        host, port = live.address(1)
    assert result.exit_code == 0, result.output
    assert f"{url}: redirected; measuring {host}:{port}" in result.stderr
    assert len(json.loads(result.stdout)) == 4
