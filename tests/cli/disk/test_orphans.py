"""Commands that would orphan a differencing image."""

import asyncio
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.support.servers.live import MIB, config_of, serving


def disk(*arguments):
    return CliRunner().invoke(main, ["disk", *map(str, arguments)])


def done(*arguments):
    result = disk(*arguments)
    assert result.exit_code == 0, result.output


@pytest.mark.slow
@pytest.mark.parametrize("served", [False, True])
async def test_snapshot_with_a_child_image_cannot_be_deleted(tmp_path, served):
    """The child is not served, and is next to the snapshot or next to another disk."""
    (tmp_path / "other").mkdir()
    disks: dict[str, dict[str, Any]] = {
        "data": {"path": "data.vhdx", "size": 8 * MIB},
        "other": {"path": "other/disk.img", "size": MIB},
    }
    config, snapshot = tmp_path / "config.toml", tmp_path / "data@monday.vhdx"
    children = [tmp_path / "lab.vhdx", tmp_path / "other" / "lab.vhdx"]

    async def run():
        await asyncio.to_thread(done, "snapshot", "monday", "data", "--config", config)
        for child in children:
            await asyncio.to_thread(done, "create", child, "--parent", snapshot)
            delete = ("delete-snapshot", "monday", "data", "--config", config)
            result = await asyncio.to_thread(disk, *delete)
            assert result.exit_code == 1
            assert f"{snapshot}: is the parent of {child}; first delete" in result.stderr
            flattened = child.with_stem("whole")
            folder = ("--parent-folder", tmp_path)
            await asyncio.to_thread(done, "convert", child, flattened, *folder)
            child.unlink()
        await asyncio.to_thread(done, *delete)
        assert not snapshot.exists()

    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        if served:
            await run()
    if not served:
        await run()


def test_force_does_not_replace_a_parent(tmp_path):
    base, child, new = (tmp_path / f"{name}.vhdx" for name in ("base", "child", "new"))
    done("create", base, "--size", "8M")
    done("create", new, "--size", "8M")
    done("create", child, "--parent", base)
    before = base.read_bytes()
    for command in (("convert", new, base), ("create", base, "--size", "8M")):
        result = disk(*command, "--force")
        assert result.exit_code == 1
        assert f"{base}: is the parent of {child}; first delete" in result.stderr
    assert base.read_bytes() == before
    child.unlink()
    done("convert", new, base, "--force")
