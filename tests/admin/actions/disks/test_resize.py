"""The warnings of `disk resize`."""

import shlex

import pytest

from tests.support.frontends.commands import fails, succeeds
from tests.support.servers.live import MIB, config_of


@pytest.mark.slow
@pytest.mark.parametrize(("name", "warns"), [("data.vhd", True), ("data.vhdx", False)])
async def test_expanding_a_vhd_with_a_snapshot_warns_about_hyper_v(tmp_path, name, warns):
    image = tmp_path / name
    await succeeds("disk", "create", image, "--size", "4MiB")
    assert "Hyper-V" not in (await succeeds("disk", "resize", image, "6MiB")).stderr
    await succeeds("disk", "snapshot", "one", image)
    for options in (["--dry-run"], []):
        result = await succeeds("disk", "resize", image, "8MiB", *options)
        assert ("Hyper-V" in result.stderr) == warns


@pytest.mark.slow
@pytest.mark.parametrize("has_config", [True, False])
async def test_shrinking_prints_the_command_that_undoes_it(tmp_path, has_config):
    image, size_bytes = tmp_path / "my data.img", 2 * MIB + 512
    image.write_bytes(bytes(size_bytes))
    words = [image]
    if has_config:
        config_of(tmp_path, disks={"data": {"path": image.name, "size": size_bytes}})
        words = ["data", "--config", tmp_path / "config.toml"]
    assert "undo" in (await succeeds("disk", "resize", *words, "1MiB", "--dry-run")).stderr
    warning = (await succeeds("disk", "resize", *words, "1MiB")).stderr
    undone = await succeeds(*shlex.split(warning.partition("with: pyiscsi-target ")[2]))
    assert image.stat().st_size == size_bytes
    assert "undo" not in undone.stderr


async def test_refusal_to_shrink_mentions_gpt(tmp_path):
    image = tmp_path / "data.img"
    image.write_bytes(bytes(2 * MIB) + b"EFI PART".ljust(512, b"\0"))
    assert "GPT" in await fails("disk", "resize", image, "1MiB", status=1)
