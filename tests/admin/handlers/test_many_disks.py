"""A request for many disks must not repeat, for each of them, work that covers all of them."""

import asyncio
from collections import Counter

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.disks import served
from pyiscsi_target.disks.identity import document
from pyiscsi_target.disks.identity.document import load_records
from pyiscsi_target.state.store import StateError, StateReader, StateStore
from pyiscsi_target.storage.file.file_mark import file_mark
from pyiscsi_target.storage.images import orphans
from tests.support.servers.live import MIB, config_of, serving


@pytest.fixture(autouse=True)
def long_batches(monkeypatch):
    monkeypatch.setattr(served, "BATCH_S", 3600)


def config_with(directory, count, suffix=".vhd"):
    directory.mkdir(exist_ok=True)
    disks = {f"d{number}": {"path": f"d{number}{suffix}", "size": MIB} for number in range(count)}
    return config_of(directory, disks=disks)


async def change_all(config, request):
    state_dir = config.server.state_dir
    await asyncio.to_thread(ask, state_dir, request, disks=[*config.disks], snapshot="monday")


@pytest.mark.slow
async def test_work_for_each_disk_does_not_grow_with_the_number_of_disks(tmp_path, monkeypatch):
    calls = Counter()

    def count_calls(module, name):
        def counted(*arguments, **options):
            calls[name] += 1
            return function(*arguments, **options)

        function = getattr(module, name)
        monkeypatch.setattr(module, name, counted)

    count_calls(document, "parse_record")
    count_calls(orphans, "parent_of")
    work = {}
    for count in (2, 6):
        directory = tmp_path / str(count)
        config = config_with(directory, count)
        async with serving(config, directory):
            calls.clear()
            for request in ("snapshot", "restore", "delete-snapshot"):
                await change_all(config, request)
                for name, record in load_records(StateReader(config.server.state_dir)).items():
                    assert record.image.file == file_mark(directory / f"{name}.vhd")
            work[count] = calls.copy()
    for name in ("parse_record", "parent_of"):
        assert 0 < work[6][name] / 6 <= work[2][name] / 2 * 1.25, work


@pytest.mark.slow
async def test_smaller_size_is_stored_before_the_next_disk_is_restored(tmp_path, monkeypatch):
    config = config_with(tmp_path, 2, ".img")
    saved = []
    save = document.save_records

    def note_sizes(state, records):
        saved.append((records["d0"].size_bytes, (tmp_path / "d1.img").stat().st_size))
        save(state, records)

    async with serving(config, tmp_path) as live:
        await change_all(config, "snapshot")
        for disk in live.app._disks.by_name.values():
            await disk.resize(2 * MIB)
        monkeypatch.setattr(document, "save_records", note_sizes)
        await change_all(config, "restore")
    assert (MIB, 2 * MIB) in saved


async def test_snapshot_succeeds_if_the_records_cannot_be_saved(tmp_path, monkeypatch):
    def fail(*arguments):
        raise StateError("No space left on device")

    config = config_with(tmp_path, 2)
    async with serving(config, tmp_path) as live:
        with monkeypatch.context() as full:
            full.setattr(StateStore, "save", fail)
            await change_all(config, "snapshot")
        assert all(unit.store.is_ready for unit in live.app._units.values())
    assert len([*tmp_path.glob("*@monday.vhd")]) == 2
