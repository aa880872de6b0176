"""`serve IMAGE` after the image was rebuilt with another size, as in a CI job."""

import os
from importlib import import_module

import pytest

from pyiscsi_target.cli.serve.images import Options, config_for
from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, serving
from tests.support.system.process import child


def config_of(image, size_bytes):
    options = Options(size_bytes, portals=("127.0.0.1:0",), web="off")
    return load_config(config_for([image], options))


async def served_size(image, size_bytes):
    """Return the disk's size with this --size, or None if it is not ready."""
    async with serving(config_of(image, size_bytes), image.parent) as live:
        live.allowed_error = "disk_not_ready"
        (disk,) = live.app.status.report()["disks"]
    return disk["size_bytes"] if disk["ready"] else None


async def rebuild(image, size_bytes):
    new = image.with_stem("new")
    await succeeds("disk", "create", new, "--size", size_bytes)
    new.replace(image)


@pytest.mark.slow(after=2)
@pytest.mark.parametrize(
    ("name", "new_mib"), [("a.img", 16), ("a.img", 4), ("a.vhdx", 16), ("a.vhdx", 4)]
)
async def test_real_size_replaces_the_saved_size(tmp_path, name, new_mib):
    image = tmp_path / name
    assert await served_size(image, 8 * MIB) == 8 * MIB
    await rebuild(image, new_mib * MIB)
    assert await served_size(image, new_mib * MIB) == new_mib * MIB
    assert config_of(image, None).disks["a"].size_bytes == new_mib * MIB


async def test_truncated_image_is_accepted_only_with_its_real_size(tmp_path):
    image = tmp_path / "a.img"
    image.write_bytes(bytes(8 * MIB))
    assert await served_size(image, None) == 8 * MIB
    os.truncate(image, 4 * MIB)
    assert await served_size(image, 8 * MIB) is None
    assert await served_size(image, 4 * MIB) == 4 * MIB
    assert config_of(image, None).disks["a"].size_bytes is None


def test_other_size_does_not_replace_the_saved_size(tmp_path):
    image = tmp_path / "a.img"
    config_of(image, 8 * MIB)
    image.write_bytes(bytes(8 * MIB))
    assert config_of(image, 16 * MIB).disks["a"].size_bytes == 8 * MIB


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("new_mib", [16, 4])
async def test_ready_file_announces_no_image_that_is_not_ready(tmp_path, new_mib):
    image, ready = tmp_path / "a.img", tmp_path / "ready.json"
    await served_size(image, 8 * MIB)
    await rebuild(image, new_mib * MIB)
    with child(["serve", image, "--ready-file", ready], is_forked=True) as server:
        assert server.wait() == 1
    assert f"--size {new_mib * MIB}" in server.output


@pytest.mark.parametrize("words", [("a.toml", "--ready-file", "ready.json"), ("a.img",)], ids=str)
def test_disk_that_is_not_ready_otherwise_does_not_prevent_the_start(tmp_path, words):
    config_of(tmp_path / "a.img", MIB)
    (tmp_path / "a.img").write_bytes(bytes(2 * MIB))
    with child(["serve", *words], cwd=tmp_path, is_forked=True) as server:
        server.wait_for_line(r"event=ready\b")
    assert "disks_not_ready=1" in server.output
    assert f"--size {2 * MIB}" in server.output


@pytest.mark.parametrize(
    ("words", "requires_disks"),
    [("a.img --ready-file ready", True), ("a.img", False), ("--ready-file ready", False)],
)
async def test_only_a_ready_file_for_images_requires_the_disks(
    tmp_path, monkeypatch, words, requires_disks
):
    runs = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pyiscsi_target.log.configure", lambda *_, **__: None)
    monkeypatch.setattr(
        import_module("pyiscsi_target.cli.serve"),
        "run_server",
        lambda config, options, supervisor: runs.append(options.require_disks),
    )
    (tmp_path / "a.img").write_bytes(bytes(MIB))
    await succeeds("serve", *words.split())
    assert runs == [requires_disks]
