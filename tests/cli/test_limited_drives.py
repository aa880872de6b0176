"""Commands on a drive that is mounted read-only, and on a share whose files all have the ID 0."""

import asyncio
import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

import pyiscsi_target
from pyiscsi_target.client import Portal, Session
from pyiscsi_target.state.store import StateStore, is_in_use
from tests.support.frontends.commands import fails, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab, read_image, run
from tests.support.system.small_file_system import small_file_system


def test_commands_that_only_read_work_on_a_read_only_drive(tmp_path):
    with small_file_system(tmp_path) as mounted:
        lab = Lab(mounted)
        lab.back_up()
        subprocess.run(["mount", "-o", "remount,ro", mounted], check=True)
        for words in ("disk list", "disk snapshots", "disk info a", "reservations", "target list"):
            run(*words.split(), "--config", lab.config)
        run("backups", "verify", lab.destination)
        run("disk", "convert", lab.directory / "a.img", tmp_path / "saved.vhdx")
        run("restore", lab.destination, tmp_path / "restored", "--yes")
    assert read_image(tmp_path / "saved.vhdx").startswith(lab.disks["a"])


def test_running_server_is_noticed_on_a_drive_that_has_become_read_only(tmp_path):
    with small_file_system(tmp_path) as mounted, closing(StateStore(mounted / "state")):
        (view := tmp_path / "view").mkdir()
        subprocess.run(["mount", "--bind", "-o", "ro", mounted, view], check=True)
        try:
            assert is_in_use(view / "state")
        finally:
            subprocess.run(["umount", view], check=True)


class WithoutId:
    st_ino = 0

    def __init__(self, status):
        self._status = status

    def __getattr__(self, name):
        return getattr(self._status, name)


@pytest.fixture
def without_ids(monkeypatch):
    monkeypatch.setattr(shutil, "_rmtree_impl", shutil._rmtree_unsafe)  # as on Windows
    for name in ("stat", "lstat", "fstat"):
        call = getattr(os, name)
        monkeypatch.setattr(os, name, lambda *a, call=call, **k: WithoutId(call(*a, **k)))


def test_chain_of_backups_without_ids_is_intact(tmp_path, without_ids):
    lab = Lab(tmp_path)
    for _ in range(3):
        lab.back_up("--format", "vhdx", "--keep", 2)
    run("backups", "verify", lab.destination)
    assert lab.restored() == lab.disks


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("image", ["data.vhdx", "data.vhd"])
async def test_snapshots_without_ids_keep_their_content(tmp_path, without_ids, image):
    file, disks = tmp_path / "config.toml", {"data": {"path": image, "size": 8 * MIB}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        async with Session.connect(Portal(*live.address()), TARGET) as session:
            for number, name in enumerate("abc"):
                await session.ready(0)
                await session.write(0, number, name.encode() * 512)
                await succeeds("disk", "snapshot", file, name, "data")
            assert "exists" in await fails("disk", "snapshot", file, "a", "data", status=1)
            await succeeds("disk", "delete-snapshot", file, "a", "data")
        await succeeds("disk", "restore", file, "b", "data")
    content = await asyncio.to_thread(read_image, tmp_path / image)
    assert content.rstrip(b"\0") == b"a" * 512 + b"b" * 512


def test_files_are_compared_in_one_place():
    files = Path(pyiscsi_target.__file__).parent.rglob("*.py")
    assert [file.name for file in files if "samefile(" in file.read_text()] == []
