"""The image commands take the name of a disk, and sizes fit its block size."""

import asyncio
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.file.locks import Locks
from tests.support.frontends.commands import fails, succeeds
from tests.support.servers.live import MIB, config_of, serving


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def disk(words):
    return CliRunner().invoke(main, ["disk", *words.split()])


def done(words):
    result = disk(f"{words} --json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def write_config(directory, **disks):
    config_of(directory, disks=disks)
    return (directory / "config.toml").rename(directory / "lab.toml")


@pytest.mark.slow
def test_a_name_selects_the_image_unless_a_file_has_that_name(tmp_path):
    write_config(tmp_path, data={"path": "x.vhdx"})
    done("create x.vhdx --size 4MiB")
    image = str(tmp_path / "x.vhdx")
    assert done("info data")["path"] == done("check data")["path"] == image
    assert "is the image of disk" in disk("create child.vhdx --parent data").output
    assert disk("info ./data").exit_code == disk("info dusk").exit_code == 1
    Path("data").mkdir()
    assert done("info data")["path"] == image
    Path("data").rmdir()
    Path("data").write_bytes(bytes(MIB))
    assert done("info data")["size_bytes"] == MIB
    assert done("info data --config lab.toml")["path"] == image


def test_merge_by_name_reports_the_config_and_the_file_that_it_deletes(tmp_path):
    (tmp_path / "base").mkdir()
    done("create base/golden.vhdx --size 4MiB")
    done("create x.vhdx --parent base/golden.vhdx")
    write_config(tmp_path, data={"path": "x.vhdx", "differencing_of": "base/golden.vhdx"})
    result = disk("merge data")
    assert (result.exit_code, Path("x.vhdx").exists()) == (0, False)
    assert "lab.toml" in result.stderr
    assert "x.vhdx" in result.stderr


def test_a_raw_disk_is_never_opened_as_the_format_of_its_extension(tmp_path):
    write_config(
        tmp_path, data={"path": "x.vhdx", "format": "raw"}, ram={"path": "ram:", "size": MIB}
    )
    done("create x.vhdx --size 4MiB")
    content = Path("x.vhdx").read_bytes()
    assert done("info data")["format"] == "raw"
    for words in ("compact data", "repair data", "merge data", "info ram"):
        assert disk(words).exit_code == 2
    assert Path("x.vhdx").read_bytes() == content


async def test_info_shows_the_size_of_a_disk_that_is_being_served(tmp_path):
    disks = {"data": {"path": "x.vhdx", "size": 4 * MIB}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        info = await asyncio.to_thread(done, "info data")
        assert (await asyncio.to_thread(disk, "info data")).exit_code == 0
    assert (info["format"], info["size_bytes"], info["in_use"]) == ("vhdx", 4 * MIB, True)
    assert info.keys() == {*await asyncio.to_thread(done, "info data"), "in_use"}


def test_a_lost_file_with_snapshots_is_not_taken_for_a_disk_of_the_same_name(tmp_path):
    write_config(tmp_path, data={"path": "data.img"})
    for file in ("data.img", "data"):
        Path(file).write_bytes(b"a" * MIB)
        assert (done(f"snapshot monday {file}")["config"] is None) == (file == "data")
    Path("data").unlink()
    Path("data.img").write_bytes(b"b" * MIB)
    assert "data@monday" in [Path(one["path"]).name for one in done("snapshots data")["data"]]
    assert disk("restore monday data").exit_code == 1
    assert Path("data.img").read_bytes() == b"b" * MIB


@pytest.mark.slow
def test_a_snapshot_may_still_be_named_like_the_config(tmp_path):
    write_config(tmp_path, a={"path": "a.img"}, b={"path": "b.img"})
    for file in ("a.img", "b.img"):
        Path(file).write_bytes(bytes(MIB))
    for words in ("lab.toml a b", "lab.toml monday a b"):
        result = done(f"snapshot {words}")
        assert (result["snapshot"], result["disks"]) == (words.split()[-3], ["a", "b"])


# 50 GB is a multiple of 512 but not of 4096.
ROUNDED = 50_000_003_072


@pytest.mark.slow
@pytest.mark.parametrize("file", ["x.vhdx", "x.img"])
async def test_a_decimal_size_is_rounded_to_4096_byte_blocks(tmp_path, file):
    disks = {"data": {"path": file, "size": 4 * MIB, "block_size": 4096}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        assert (await asyncio.to_thread(done, "resize data 50GB"))["size_bytes"] == ROUNDED
    assert (await asyncio.to_thread(done, "info data"))["size_bytes"] == ROUNDED
    assert load_config(Path("config.toml")).disks["data"].size_bytes == ROUNDED


def test_a_decimal_size_is_rounded_to_the_sectors_of_an_image_file():
    done("create a.vhdx --size 50GB --sector-size 4096")
    done("create b.vhdx --size 4MiB --sector-size 4096")
    done("create c.vhdx --size 50GB --parent b.vhdx")
    done("create d.vhdx --size 4MiB --sector-size 4096")
    assert disk(f"resize d.vhdx {50 * 10**9}").exit_code == 1  # a byte count is never rounded
    done("resize d.vhdx 50GB")
    assert {done(f"info {name}.vhdx")["size_bytes"] for name in "acd"} == {ROUNDED}


@pytest.mark.slow
async def test_only_a_new_image_is_reported_as_created_at_the_next_start(tmp_path):
    disks = {name: {"path": f"{name}.vhdx", "size": 4 * MIB} for name in ("lost", "new")}
    async with serving(config_of(tmp_path, disks={"lost": disks["lost"]}), tmp_path):
        pass
    (tmp_path / "lost.vhdx").unlink()
    write_config(tmp_path, **disks)
    for words in ("snapshot one {}", "resize {} 8MiB", "clone {} copy", "info {}"):
        for name in disks:
            result = await asyncio.to_thread(disk, words.format(name))
            assert result.exit_code == 1
            assert ("when it starts" in result.stderr) == (name == "new")


def test_snapshots_without_a_name_lists_the_disks_that_support_them(tmp_path):
    assert disk("snapshots").exit_code == 2
    write_config(
        tmp_path,
        data={"path": "data.vhdx"},
        ram={"path": "ram:", "size": MIB},
        device={"path": "/dev/null"},
        dvd={"path": "disc.iso", "cdrom": True},
    )
    assert done("snapshots") == {"data": []}


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("words", ["compact data", "convert a.vhdx copy.vhdx"])
async def test_served_image_is_freed_as_the_error_advises(tmp_path, words):
    config = config_of(tmp_path, disks={"data": {"path": "a.vhdx", "size": MIB}})
    async with serving(config, tmp_path):
        assert "`target disable`" in await fails("disk", *words.split(), status=1)
        await succeeds("target", "disable", *config.targets)
        with Locks() as locks:
            locks.lock(tmp_path / "a.vhdx")
            assert "another process" in await fails("disk", *words.split(), status=1)
        await succeeds("disk", *words.split())


def test_changing_the_kind_refers_to_disk_convert(tmp_path):
    config_of(tmp_path, disks={"data": {"path": "a.vhdx", "size": MIB}})
    assert "disk convert" in disk("change data --set kind=fixed").stderr
