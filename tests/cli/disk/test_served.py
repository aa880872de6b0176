"""`disk resize` and the snapshot commands: on files, and on disks of a running server."""

import asyncio
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.handlers.offline import change_disks
from pyiscsi_target.cli import main
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.deletion_marker import deletion_marker
from pyiscsi_target.storage.file.os_lock import lock_image
from pyiscsi_target.storage.formats import ImageFormat, format_of
from pyiscsi_target.storage.images.check import check_image
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.snapshot_names import snapshot_path
from tests.support.frontends.disk_commands import done
from tests.support.servers.live import MIB, config_of, run_on_server_loop, serving
from tests.support.storage.images import sparse_image

DISKS: dict[str, dict[str, Any]] = {
    name: {"path": f"{name}.img", "size": MIB} for name in ("quorum", "data")
}


def disk(*arguments):
    return CliRunner().invoke(main, ["disk", *map(str, arguments)])


# resize

SIZES = {"data": {"path": "data.img", "size": 2 * MIB}, "memory": {"path": "ram:", "size": MIB}}


@pytest.mark.slow
@pytest.mark.parametrize("running", [True, False])
def test_shrunk_disk_is_still_served(tmp_path, running):
    """The config has no size, so the server compares with the stored size."""
    sparse_image(tmp_path / "data.img", 9 * MIB)
    config = config_of(tmp_path, disks={"data": {"path": "data.img"}})

    def change(*command):
        done(*command, "--config", tmp_path / "config.toml")

    async def serve(*command):
        async with serving(config, tmp_path) as live:
            assert not live.app.disks_not_ready()
            if command and running:
                await asyncio.to_thread(change, *command)

    for command in (
        ("resize", "data", 8 * MIB),
        ("snapshot", "small", "data"),
        ("resize", "data", 9 * MIB),
        ("restore", "small", "data"),
    ):
        run_on_server_loop(serve(*command))
        if not running:
            change(*command)
    run_on_server_loop(serve())
    assert (tmp_path / "data.img").stat().st_size == 8 * MIB


@pytest.fixture(params=[True, False], ids=["running", "stopped"])
def run(request, tmp_path):
    """Run a command with or without the server of `config.toml`."""
    config = tmp_path / "config.toml"

    async def run(*arguments):
        command = partial(disk, *arguments, "--config", config)
        if not request.param:
            return await asyncio.to_thread(command)
        async with serving(load_config(config), tmp_path) as live:
            live.allowed_error = "disk_not_ready"
            return await asyncio.to_thread(command)

    return lambda *arguments: run_on_server_loop(run(*arguments))


@pytest.fixture
def refused_by(run, tmp_path):
    """Return a function that runs a command that must fail and change nothing."""

    def refused(*arguments):
        before = contents(tmp_path)
        result = run(*arguments)
        assert (result.exit_code, result.stderr.count("\n")) == (1, 1), result.output
        assert contents(tmp_path) == before
        return result.stderr

    return refused


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


@pytest.mark.exhaustive(after=2)
@pytest.mark.parametrize("suffix", [".img", ".vhd", ".vhdx"])
def test_resize_and_snapshot_commands_work_with_and_without_a_server(tmp_path, run, suffix):
    disks = {name: {"path": f"{name}{suffix}", "size": 8 * MIB} for name in ("quorum", "data")}
    images = [tmp_path / f"{name}{suffix}" for name in disks]
    for image in images:
        create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, 8 * MIB))
    config_of(tmp_path, disks=disks)

    def size_bytes(image):
        disk = open_image(image, read_only=True)
        disk.close_blocking()
        return disk.size_bytes

    for command, output in (
        (("snapshot", "one", *disks), 'Created snapshot "one" of 2 disks: quorum, data.\n'),
        (("resize", "data", 9 * MIB), 'Resized disk "data" to 9 MiB.\n'),
        (("restore", "one", *disks), 'Restored 2 disks from snapshot "one": quorum, data.\n'),
        (("resize", "data", 10 * MIB), 'Resized disk "data" to 10 MiB.\n'),
        (("delete-snapshot", "one", *disks), 'Deleted snapshot "one" of 2 disks: quorum, data.\n'),
    ):
        result = run(*command)
        expected = [output]
        if command[0] == "restore":
            expected.append('Disk "data" has shrunk from 9 MiB to 8 MiB.\n')
        assert (result.exit_code, result.stdout) == (0, "".join(expected)), result.output
    assert [size_bytes(image) for image in images] == [8 * MIB, 10 * MIB]
    assert load_config(tmp_path / "config.toml").disks["data"].size_bytes == 10 * MIB
    assert {path for path in tmp_path.iterdir() if path.suffix == suffix} == set(images)


@pytest.mark.slow
@pytest.mark.parametrize("damage", [Path.unlink, lambda image: image.write_bytes(b"damaged")])
def test_a_snapshot_replaces_a_disk_that_cannot_be_opened(tmp_path, run, damage):
    image = tmp_path / "data.vhdx"
    create_image(image, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, 8 * MIB))
    config_of(tmp_path, disks={"data": {"path": image.name}})
    assert run("snapshot", "one", "data").exit_code == 0
    damage(image)
    result = run("restore", "one", "data")
    assert result.exit_code == 0, result.output
    open_image(image, read_only=True).close_blocking()


@pytest.mark.parametrize("command", [("resize", "data", MIB), ("snapshot", "one", "data")])
def test_commands_do_not_create_a_missing_image(tmp_path, command):
    """Its file system may not be mounted."""
    config_of(tmp_path, disks=DISKS)
    result = disk(*command, "--config", tmp_path / "config.toml")
    assert result.exit_code == 1
    assert result.stderr.startswith(f"{tmp_path}/data.img: no such file; the server creates")
    assert [path.name for path in tmp_path.iterdir()] == ["config.toml"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "size_bytes", "message"),
    [
        ({}, 3 * MIB + 512, "multiple of 4096"),
        ({"read_only": True}, 3 * MIB, '"data" is read-only'),
        ({"discard_on_exit": True}, 3 * MIB, "cannot be resized"),
    ],
)
def test_invalid_resize_changes_nothing(tmp_path, refused_by, more, size_bytes, message):
    sparse_image(tmp_path / "data.img", 2 * MIB)
    config_of(tmp_path, disks={"data": {"path": "data.img", "block_size": 4096, **more}})
    assert message in refused_by("resize", "data", size_bytes)


@pytest.mark.slow
def test_offline_resize_updates_the_image_and_the_config(tmp_path):
    config_of(tmp_path, disks=SIZES)
    config = tmp_path / "config.toml"
    text = config.read_text() + "# the end\n"
    config.write_text(text)
    (tmp_path / "data.img").write_bytes(bytes(2 * MIB))
    assert disk("resize", "data", "4 GiB", "--config", config).exit_code == 0
    assert config.read_text() == text.replace(str(2 * MIB), '"4 GiB"')
    assert (tmp_path / "data.img").stat().st_size == 4 << 30
    assert sorted(path.name for path in tmp_path.iterdir()) == ["config.toml", "data.img"]


@pytest.mark.slow
def test_resize_accepts_a_config_with_a_byte_order_mark(tmp_path):
    """Editors on Windows write one."""
    config_of(tmp_path, disks=SIZES)
    config = tmp_path / "config.toml"
    config.write_text(config.read_text(), encoding="utf-8-sig")
    (tmp_path / "data.img").write_bytes(bytes(2 * MIB))
    assert disk("resize", "data", "4 MiB", "--config", config).exit_code == 0
    assert load_config(config).disks["data"].size_bytes == 4 * MIB


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("size", [3 * MIB, MIB])
@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_resize_fails_if_the_config_cannot_be_written(tmp_path, size, options):
    """The disk keeps the size that is in the config."""
    config_of(tmp_path, disks=SIZES)
    config = tmp_path / "config.toml"
    (tmp_path / "data.img").write_bytes(bytes(2 * MIB))
    (tmp_path / ".config.toml.tmp").mkdir()
    result = disk("resize", "data", size, "--config", config, *options)
    assert result.exit_code == 2
    assert "cannot be changed" in result.stderr
    assert (tmp_path / "data.img").stat().st_size == 2 * MIB


@pytest.mark.slow
def test_configured_size_is_never_smaller_than_the_image(tmp_path, monkeypatch):
    """The disk can then be served after a power failure between the two steps."""
    config_of(tmp_path, disks=SIZES)
    config = tmp_path / "config.toml"
    (tmp_path / "data.img").write_bytes(bytes(2 * MIB))
    sizes: list[tuple[int | None, int]] = []

    def changed(*arguments, **options):
        answer = change_disks(*arguments, **options)
        size_bytes = (tmp_path / "data.img").stat().st_size
        sizes.append((load_config(config).disks["data"].size_bytes, size_bytes))
        return answer

    monkeypatch.setattr("pyiscsi_target.admin.actions.context.change_disks", changed)
    done("resize", "data", 3 * MIB, "--config", config)
    done("snapshot", "large", "data", "--config", config)
    done("resize", "data", MIB, "--config", config)
    done("restore", "large", "data", "--config", config)
    # Each resize and restore is checked first.
    expected = [(2, 2), (3, 3), (3, 3), (3, 3), (3, 1), (1, 1), (3, 3)]
    assert sizes == [(before * MIB, after * MIB) for before, after in expected]


def test_resize_by_name_without_a_config_suggests_the_option(tmp_path):
    result = disk("resize", tmp_path / "data", "3M")
    assert result.exit_code == 1
    assert result.stderr.endswith("data: no such file; to resize a disk by name, add --config\n")


# snapshots


@pytest.mark.slow
def test_snapshot_commands_work_on_image_files(tmp_path):
    images = [tmp_path / "a.img", tmp_path / "b.img"]
    for image in images:
        image.write_bytes(b"first")
    result = disk("snapshot", "one", *images)
    assert result.exit_code == 0, result.output
    assert result.stdout == f'Created snapshot "one" of 2 disks: {images[0]}, {images[1]}.\n'
    for image in images:
        image.write_bytes(b"later")
    assert disk("restore", "one", images[0]).exit_code == 0
    assert [image.read_bytes() for image in images] == [b"first", b"later"]
    listed = json.loads(disk("snapshots", *images, "--json").stdout)
    assert [[one["name"] for one in listed[str(image)]] for image in images] == [["one"]] * 2
    assert f"{images[0]}  one       20" in disk("snapshots", *images).stdout
    assert disk("delete-snapshot", "one", *images).exit_code == 0
    assert disk("snapshots", images[0]).stdout == f"{images[0]}: no snapshots\n"


@pytest.mark.slow
def test_an_interrupted_deletion_on_several_disks_can_be_repeated(tmp_path):
    images = [tmp_path / f"{name}.vhdx" for name in ("finished", "interrupted", "waiting")]
    for image in images:
        create_image(image, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, 8 * MIB))
    assert disk("snapshot", "one", *images[1:]).exit_code == 0
    assert "no such snapshot" in disk("delete-snapshot", "one", *images).stderr
    deletion_marker(snapshot_path(images[1], "one")).touch()
    result = disk("delete-snapshot", "one", *images)
    assert result.exit_code == 0, result.output
    assert 'Deleted snapshot "one" of 2 disks' in result.stdout
    assert {*tmp_path.iterdir()} == {*images}


@pytest.mark.slow
async def test_snapshot_replays_the_log_of_an_unclean_image(tmp_path):
    """The log cannot be replayed later, because the snapshot is read-only."""
    served, image = tmp_path / "served.vhdx", tmp_path / "a.vhdx"
    create_image(served, NewImage(format_of(served), ImageKind.DYNAMIC, 64 * MIB))
    store = open_image(served, read_only=False)
    await store.write(MIB, [b"first".ljust(512)])
    image.write_bytes(served.read_bytes())  # as a killed process leaves it
    await store.close()
    assert await check_image(image)
    result = await asyncio.to_thread(disk, "snapshot", "one", image)
    assert result.exit_code == 0, result.output
    assert not await check_image(tmp_path / "a@one.vhdx")
    store = open_image(image, read_only=True)
    into = bytearray(512)
    await store.read(MIB, memoryview(into))
    await store.close()
    assert into.startswith(b"first")


def test_an_error_is_one_line(tmp_path):
    image = tmp_path / "a.img"
    result = disk("snapshot", "one", image)
    assert (result.exit_code, result.stderr) == (1, f"{image}: No such file or directory\n")
    image.write_bytes(b"first")
    result = disk("restore", "one", image)
    assert result.exit_code == 1
    assert "no such snapshot of a.img; existing snapshots: none" in result.stderr
    with open(image, "r+b") as served:
        lock_image(served.fileno(), str(image), shared=False)
        result = disk("snapshot", "one", image)
    problem = "in use by another process; for a disk that is being served, add --config"
    assert (result.exit_code, result.stderr) == (1, f"{image}: {problem}\n")
    assert list(tmp_path.iterdir()) == [image]


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("command", ["snapshot", "restore", "delete-snapshot"])
@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"discard_on_exit": True}, "cannot have snapshots"),
        ({"format": "raw"}, "snapshots need a file extension that indicates raw"),
    ],
)
def test_snapshots_of_unsupported_disks_are_rejected(tmp_path, refused_by, command, more, message):
    create_image(tmp_path / "data.vhdx", NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, 8 * MIB))
    assert disk("snapshot", "one", tmp_path / "data.vhdx").exit_code == 0
    config_of(tmp_path, disks={"data": {"path": "data.vhdx", **more}})
    assert message in refused_by(command, "one" if command != "snapshot" else "two", "data")


def test_disk_specified_twice_is_rejected(tmp_path):
    image, link = tmp_path / "a.img", tmp_path / "link.img"
    image.write_bytes(b"first")
    link.symlink_to(image)
    for other in (image, link):
        refused = disk("snapshot", "one", image, other)
        assert refused.exit_code == 2
        assert "specified more than once" in refused.stderr
    assert sorted(tmp_path.iterdir()) == [image, link]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".img", ".vhdx"])
async def test_snapshots_follow_a_symbolic_link(tmp_path, suffix):
    """They are stored next to the link's target, and the link is unchanged."""
    image, link = tmp_path / "there" / f"a{suffix}", tmp_path / f"link{suffix}"
    image.parent.mkdir()
    create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, 64 * MIB))
    link.symlink_to(image)
    for command in ("snapshot", "restore"):
        result = await asyncio.to_thread(disk, command, "one", link)
        assert result.exit_code == 0, result.output
        assert link.readlink() == image
        assert sorted(path.name for path in image.parent.iterdir()) == [
            f".a@one{suffix}.json",
            image.name,
            f"a@one{suffix}",
        ]
    assert (await asyncio.to_thread(disk, "delete-snapshot", "one", link)).exit_code == 0
    assert list(image.parent.iterdir()) == [image]
