"""`bench` measures the disks of any target, and destroys no data."""

import asyncio
import json
from importlib import import_module

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.client import CommandFailed, Portal, Reservations, Result, Session
from pyiscsi_target.load_generator import probe, workloads
from pyiscsi_target.load_generator.load import run as run_load
from tests.support.protocol.redirecting import TWO_PORTALS, redirect_to_second_portal
from tests.support.servers.live import config_of
from tests.support.servers.live import serving as serving_here
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import MIB

bench = import_module("pyiscsi_target.cli.bench")

NODE = "iqn.1991-05.com.microsoft:node1"
SECRET = "a-secret-of-16-b"
CONTENT = b"data that somebody needs".ljust(512, b"\0")


def run(*arguments):
    return CliRunner().invoke(main, ["bench", *map(str, arguments)])


@pytest.fixture(autouse=True)
def _one_batch(monkeypatch):
    """End each workload after its first commands."""
    monkeypatch.setattr(
        bench, "run", lambda disk, load, _, timeout_s: run_load(disk, load, 0, timeout_s)
    )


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
    result = run(server.url(1), "--json")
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
        result = run(server.url(1), tgt.url(1))
    assert result.exit_code == 0, result.output
    assert f"A: {server.url(1)}" in result.stdout
    assert f"B: {tgt.url(1)}" in result.stdout
    rows = [line for line in result.stdout.splitlines() if "QD" in line]
    assert len(rows) == 4


def test_url_without_a_lun_selects_the_first_disk(tmp_path):
    """LUN 0 of tgtd is a controller."""
    image = tmp_path / "disk.img"
    image.write_bytes(CONTENT * 8192)
    with tgtd([image]) as tgt:
        result = run(tgt.url().removesuffix("/0"), "--json")
        assert result.exit_code == 0, result.output
        assert json.loads(result.stdout)[0]["disks"][0]["url"] == tgt.url(1)
        result = run(tgt.url(0))
    assert result.exit_code == 1
    assert "LUN 0 is not a disk; available LUNs: 1" in result.output


@pytest.mark.slow
def test_empty_disk_is_filled_and_measured_within_that_range(server, folder, monkeypatch):
    monkeypatch.setattr(bench, "FILL_BYTES", 2 * MIB + 512)
    result = run(folder / "config.toml", "--lun", 0, "--allow-writes", "--json")
    assert result.exit_code == 0, result.output
    rows = json.loads(result.stdout)
    assert [row["load"] for row in rows[3:]] == [
        "1 MiB random read, 4 in flight",
        "4 KiB random write, 1 in flight",
        "4 KiB random write, 32 in flight",
        "1 MiB random write, 4 in flight",
        "4 KiB sequential FUA write, 1 in flight",
        "8 KiB random FUA write, 32 in flight",
        "8 KiB random read with 30% FUA writes, 32 in flight",
    ]
    assert {row["disks"][0]["range_bytes"] for row in rows} == {bench.FILL_BYTES}
    assert "cache" in result.stderr
    image = (folder / "new.img").read_bytes()
    assert bytes(512) not in image[: bench.FILL_BYTES]
    assert image.endswith(bytes(8 * MIB - bench.FILL_BYTES))


@pytest.mark.slow
def test_disk_without_fua_skips_the_commits(server, monkeypatch):
    monkeypatch.setattr(bench, "FILL_BYTES", MIB)
    monkeypatch.setattr(probe, "DPOFUA", 0)
    result = run(server.url(2), "--allow-writes")
    assert "1 MiB of 8 MiB" in result.stdout
    assert result.stdout.count("QD") == 7
    assert "FUA" in result.stderr


def test_freshly_formatted_disk_gets_a_warning_that_does_not_suggest_writes(server):
    result = run(server.url(1))
    assert "appears to be empty" in result.stderr
    assert "--allow-writes" not in result.output
    assert server.url(1) in result.stdout.splitlines()[0]


def test_only_figures_that_the_client_limits_are_marked(server, monkeypatch):
    def measure(*_):
        measured = workloads.Measured(elapsed_s=1, cpu_s=0.7)
        measured.latencies.add(1000)
        return measured

    monkeypatch.setattr(bench, "run", measure)
    row, footnote = (line for line in run(server.url(1)).stdout.splitlines() if "*" in line)
    assert "QD 1 " in row
    assert "CPU" in footnote


@pytest.mark.parametrize(
    ("options", "status"), [([], 2), (["--lun", 1], 1), (["--lun", 1, "--overwrite", "NEW"], 1)]
)
def test_writes_need_the_lun_and_the_serial_number_of_a_used_disk(server, folder, options, status):
    result = run("--config", folder / "config.toml", "--allow-writes", *options)
    assert result.exit_code == status
    assert (folder / "full.img").read_bytes() == CONTENT.ljust(8 * MIB, b"\0")


async def test_disk_with_a_registration_or_with_data_at_its_end_is_not_overwritten(tmp_path):
    disks = {name: {"path": "ram:", "size": 2 * MIB} for name in ("registered", "written")}
    async with (
        serving_here(config_of(tmp_path, disks=disks), tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET) as node,
    ):
        await node.ready(0)
        await node.ready(1)
        await Reservations(node, 0).register(1)
        await node.write(1, 4095, CONTENT)
        for lun in (0, 1):
            url = f"iscsi://{node.portal}/{TARGET}/{lun}"
            assert "--overwrite" in (await asyncio.to_thread(run, url, "--allow-writes")).stderr
            assert not any(await node.read(lun, 0, 1))


def test_disk_whose_registrations_cannot_be_read_is_not_overwritten(server, monkeypatch):
    async def busy(_):
        raise CommandFailed("READ KEYS", 2, Result(0x08))

    monkeypatch.setattr(Reservations, "read_keys", busy)
    result = run(server.url(2), "--allow-writes")
    assert result.exit_code == 1
    assert "registered" in result.stderr


@pytest.mark.slow
async def test_config_logs_in_with_the_name_of_a_node_but_is_not_taken_for_it(
    tmp_path, monkeypatch
):
    target = {"initiators": [NODE], "chap": {"user": "node", "secret_file": "secret"}}
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(SECRET)
    monkeypatch.chdir(tmp_path)
    async with serving_here(config_of(tmp_path, targets={TARGET: target}), tmp_path) as live:
        result = await asyncio.to_thread(run)
        assert result.exit_code == 0, result.output
        assert SECRET not in result.output
        assert [login.get("validator") for login in live.events("login")] == [True] * 5
        assert not live.events("validation")

        url = f"iscsi://{Portal(*live.address())}/{TARGET}"
        assert "--initiator-name" in (await asyncio.to_thread(run, url)).stderr
        assert "--chap-file" in (await asyncio.to_thread(run, url, "--initiator-name", NODE)).stderr


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        (["iscsi://127.0.0.1:1/iqn.2026-11.example.test:none"], 1, "127.0.0.1:1"),
        (["http://127.0.0.1/"], 2, "is not of the form iscsi://"),
        (["iscsi://127.0.0.1/iqn.2026-11.example.test:a"] * 3, 2, "one or two"),
        (["iscsi://127.0.0.1/iqn.2026-11.example.test:a", "--overwrite", "X"], 2, "--allow-writes"),
        (["iscsi://127.0.0.1:1/iqn.2026-11.example.test:a", "--seconds", "nan"], 2, "--seconds"),
        (["iscsi://127.0.0.1:1/iqn.2026-11.example.test:a", "--target", "a"], 2, "--target"),
        (["iscsi://127.0.0.1:1/iqn.2026-11.example.test:a/1", "--lun", "2"], 2, "--lun"),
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
        result = await asyncio.to_thread(run, url, "--json")
        host, port = live.address(1)
    assert result.exit_code == 0, result.output
    assert f"{url}: redirected; measuring {host}:{port}" in result.stderr
    assert len(json.loads(result.stdout)) == 4
