"""When `bench` cannot measure a disk, it reports the cause and a next step that works."""

import re
from importlib import import_module

import pytest

from pyiscsi_target.client import Portal, Reservations, ReservationType, Session
from pyiscsi_target.load_generator import probe
from pyiscsi_target.load_generator.workloads import LOADS
from tests.support.frontends.commands import command, fails
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

bench = import_module("pyiscsi_target.cli.bench")

RAM = {"path": "ram:", "size": MIB}


def url_of(live, lun):
    return f"iscsi://{Portal(*live.address())}/{TARGET}/{lun}"


async def test_each_disk_of_a_comparison_gets_its_own_overwrite(tmp_path, monkeypatch):
    monkeypatch.setattr(bench, "LOADS", [load for load in LOADS if load.writes][:1])
    async with serving(config_of(tmp_path, disks={"a": RAM, "b": RAM}), tmp_path) as live:
        words = ["bench", url_of(live, 0), url_of(live, 1), "--allow-writes", "--seconds", 0.1]
        async with Session.connect(Portal(*live.address()), TARGET) as node:
            for lun in (0, 1):
                await node.ready(lun)
                await node.write(lun, 0, b"x" * 512)
        for _ in range(2):
            words += re.search(r"add (--overwrite) (\S+)", await fails(*words, status=1)).groups()
        result = await command(*words)
    assert result.exit_code == 0, result.output
    assert "takes one value" not in result.stderr


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("kind", "options"),
    [(ReservationType.EXCLUSIVE_ACCESS, []), (ReservationType.WRITE_EXCLUSIVE, ["--allow-writes"])],
)
async def test_reserved_disk_is_reported_without_suggesting_overwrite(tmp_path, kind, options):
    async with (
        serving(config_of(tmp_path, disks={"a": RAM}), tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET) as node,
    ):
        await node.ready(0)
        await Reservations(node, 0).register(1)
        await Reservations(node, 0).reserve(1, kind)
        message = await fails("bench", url_of(live, 0), *options, status=1)
        assert message.startswith(f"{url_of(live, 0)}: the disk is reserved")
    assert "--overwrite" not in message


@pytest.mark.slow
async def test_read_only_or_missing_disk_is_reported_before_the_other_is_written(tmp_path):
    (tmp_path / "golden.img").write_bytes(b"x" * MIB)
    disks = {
        "scratch": {"path": "scratch.img", "size": MIB},
        "golden": {"path": "golden.img", "read_only": True},
        "missing": {"path": "missing.img"},
    }
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        live.allowed_error = ("disk_not_ready",)
        for lun, cause in ((1, "read-only"), (2, "not ready")):
            urls = url_of(live, 0), url_of(live, lun)
            message = await fails("bench", *urls, "--allow-writes", status=1)
            assert message.startswith(f"{urls[1]}: the disk is {cause}")
    assert (tmp_path / "scratch.img").read_bytes() == bytes(MIB)


@pytest.mark.slow
@pytest.mark.parametrize("byte", [b"\0", b"x"], ids=["fill", "workload"])
async def test_command_that_fails_after_the_probe_is_explained(tmp_path, monkeypatch, byte):
    monkeypatch.setattr(probe, "_WRITE_PROTECT", 0)
    monkeypatch.setattr(bench, "LOADS", [load for load in LOADS if load.writes])
    (tmp_path / "a.img").write_bytes(byte * MIB)
    disks = {"a": {"path": "a.img", "read_only": True, "serial": "A"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        url = url_of(live, 0)
        message = await fails("bench", url, "--allow-writes", "--overwrite", "A", status=1)
    assert message.startswith(f"{url}: the disk is read-only")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["bench", "validate"])
async def test_name_that_is_not_utf_8_is_a_usage_error(tmp_path, name):
    async with serving(config_of(tmp_path, disks={"a": RAM}), tmp_path) as live:
        url = url_of(live, 0)
        for words in ([url, "--initiator-name", "iqn.\udcff"], [url.replace("disks", "\udcff")]):
            assert "not UTF-8" in await fails(name, *words, status=2)


async def test_host_with_an_empty_label_is_a_usage_error():
    assert "not a valid host" in await fails("bench", f"iscsi://127.0..1/{TARGET}", status=2)
