"""`stop` shuts the server down like SIGTERM."""

import errno
import os
import sys

import pytest

from pyiscsi_target.cli import stop as module
from pyiscsi_target.storage.file.locks import open_locked
from tests.support.frontends.commands import change, error_kind, fails, succeeds
from tests.support.servers.live import MIB
from tests.support.servers.server import Setup, serving
from tests.support.system.process import run_tool

DISK = {"path": "data.img", "size": "1 MiB"}
DISKS = {"data": DISK}


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "data.img"
    path.write_bytes(bytes(MIB))
    return path


def test_stop_returns_after_the_server_has_exited(tmp_path):
    command = [sys.executable, "-m", "pyiscsi_target", "stop", tmp_path / "data.img"]
    with serving(Setup(DISKS), tmp_path) as server:
        assert run_tool(command).stdout == "The server has stopped.\n"
        assert server.process.wait(timeout_s=5) == 0
        assert "event=stopped" in server.process.output


@pytest.mark.parametrize("options", [(), ("--force",), ("--dry-run",)], ids=str)
async def test_stop_without_a_server_fails_only_while_an_image_is_locked(tmp_path, image, options):
    config = Setup({"ram": DISK | {"path": "ram:"}, **DISKS}).write(tmp_path)
    fd = open_locked(image, os.O_RDWR, shared=False)
    try:
        assert await error_kind(config, "stop", *options) == "in_use"
    finally:
        os.close(fd)
    assert "No server" in (await change(config, "stop", *options))["messages"][0]


@pytest.mark.parametrize("key", ["read_only", "discard_on_exit"])
async def test_image_that_other_servers_may_share_does_not_fail_a_second_stop(tmp_path, image, key):
    config = Setup({"data": DISK | {key: True}}).write(tmp_path)
    fd = open_locked(image, os.O_RDONLY, shared=True)
    try:
        await succeeds("stop", config)
    finally:
        os.close(fd)


async def test_image_whose_lock_cannot_be_tested_fails_a_second_stop(tmp_path, image, monkeypatch):
    def fail(path):
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    monkeypatch.setattr(module, "require_unused", fail)
    assert str(image) in await fails("stop", Setup(DISKS).write(tmp_path), status=1)


async def test_deleted_image_still_selects_its_config(tmp_path):
    Setup(DISKS).write(tmp_path)
    assert str(tmp_path / "state") in (await succeeds("stop", tmp_path / "data.img")).stdout


async def test_image_does_not_select_a_config_with_other_disks(tmp_path, image):
    config = Setup({**DISKS, "other": DISK | {"path": "other.img"}}).write(tmp_path)
    assert str(config) in await fails("stop", image, status=2)


async def test_image_does_not_select_one_of_two_configs(tmp_path, image):
    Setup(DISKS).write(tmp_path).rename(tmp_path / "other.toml")
    Setup(DISKS).write(tmp_path)
    assert "other.toml" in await fails("stop", image, status=2)


async def test_image_selects_its_config_for_no_other_command(tmp_path, image):
    Setup(DISKS).write(tmp_path)
    await fails("reload", image, status=2)


async def test_closed_pipe_is_not_reported(tmp_path, monkeypatch):
    def fail(*_):
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))

    monkeypatch.setattr(module, "echo", fail)
    assert not await fails("stop", Setup(DISKS).write(tmp_path), status=1)
