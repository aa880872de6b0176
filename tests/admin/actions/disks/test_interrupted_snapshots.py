"""After Ctrl-C, a snapshot command without a server reports which disks it has changed."""

import asyncio
import itertools
import os
import shlex
import signal

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.handlers.live_deletion import LiveDeletion
from pyiscsi_target.cli import main
from pyiscsi_target.disks.disk import ServedDisk
from pyiscsi_target.storage.file.locks import open_locked
from pyiscsi_target.storage.images import snapshots
from tests.support.servers.live import config_of

OLD, NEW = b"o" * 4096, b"n" * 4096


@pytest.fixture
def images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = [tmp_path / f"{name}.img" for name in "abc"]
    for image in found:
        image.write_bytes(OLD)
    config_of(tmp_path, disks={image.stem: {"path": image.name} for image in found})
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell may ignore it
    yield found
    signal.signal(signal.SIGINT, handler)


def run(words, status=0):
    result = CliRunner().invoke(main, shlex.split(words))
    assert result.exit_code == status, result.output
    return result.stderr


def press_ctrl_c_at_second_call(monkeypatch, owner, name):
    method, calls = getattr(owner, name), itertools.count(1)

    async def interrupted(*arguments, **options):
        if next(calls) == 2:
            signal.raise_signal(signal.SIGINT)
            await asyncio.Event().wait()
        return await method(*arguments, **options)

    monkeypatch.setattr(owner, name, interrupted)


def test_restore_reports_the_state_of_each_disk(images, monkeypatch):
    run("disk snapshot start a b c --config config.toml")
    for image in images:
        image.write_bytes(NEW)
    press_ctrl_c_at_second_call(monkeypatch, ServedDisk, "exchange")
    error = run("disk restore start a b c --config config.toml", status=1)
    assert (
        'has reverted disk "a"; it may have reverted disk "b"; it has not changed disk "c"' in error
    )
    assert [image.read_bytes() for image in images] == [OLD, NEW, NEW]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["snapshot", "delete-snapshot"])
def test_printed_command_removes_an_incomplete_snapshot(images, monkeypatch, command):
    if command == "snapshot":
        press_ctrl_c_at_second_call(monkeypatch, ServedDisk, "exchange")
    else:
        run("disk snapshot start a b c --config config.toml")
        press_ctrl_c_at_second_call(monkeypatch, LiveDeletion, "run")
    error = run(f"disk {command} start a b c --config config.toml", status=1)
    run(error.partition(": pyiscsi-target")[2])
    assert not any(map(snapshots.list_snapshots, images))


def test_printed_command_for_image_files_needs_no_config(images, monkeypatch):
    copy_file = snapshots.copy_file

    def copy_only_the_first(source, *arguments, **options):
        if source != images[0]:
            raise KeyboardInterrupt
        copy_file(source, *arguments, **options)

    (images[0].parent / "config.toml").unlink()
    monkeypatch.setattr(snapshots, "copy_file", copy_only_the_first)
    error = run("disk snapshot start a.img b.img", status=1)
    run(error.partition(": pyiscsi-target")[2])
    assert not any(map(snapshots.list_snapshots, images))


def test_snapshot_that_all_disks_have_is_not_offered_for_deletion(images):
    run("disk snapshot start a --config config.toml")
    assert "exists only for" not in run("disk snapshot start a --config config.toml", status=1)


@pytest.mark.parametrize("command", ["snapshot", "delete-snapshot"])
def test_incomplete_snapshot_is_offered_for_deletion_only_if_it_is_the_obstacle(images, command):
    run("disk snapshot start a --config config.toml")
    words = f"disk {command} start a b --config config.toml"
    with open(open_locked(images[0], os.O_RDWR, shared=False)):
        assert "exists only for" not in run(words, status=1)
    assert 'exists only for disk "a"' in run(words, status=1)
