"""The progress of commands follows the data of a large disk that is almost empty."""

import asyncio
import shutil
import threading
from contextlib import nullcontext
from importlib import import_module
from itertools import pairwise

import pytest

from pyiscsi_target.admin.handlers import backup as handler
from pyiscsi_target.storage.images.open_copy import copy_open_file
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.space import SpacePlan
from tests.support.storage.backups import Lab, run
from tests.support.storage.images import GIB, MIB
from tests.support.system.capabilities import HOLES, needs

pytestmark = needs(HOLES)

SIZE_BYTES, START_BYTES, DATA_BYTES = 4 * GIB, GIB, 16 * MIB


@pytest.fixture
def lab(tmp_path, monkeypatch):
    """A VHDX disk with some data, and an empty disk that is just as large."""
    lab = Lab(tmp_path, {"a": {"path": "a.vhdx"}, "empty": {"path": "empty.img"}})
    monkeypatch.chdir(lab.directory)
    monkeypatch.setattr(handler, "ESTIMATE_TIMEOUT_S", 60)
    run("disk", "create", "a.vhdx", "--size", SIZE_BYTES, "--block-size", MIB)
    run("disk", "create", "empty.img", "--size", SIZE_BYTES)

    async def fill():
        async with open_image(lab.directory / "a.vhdx", read_only=False) as store:
            for offset in range(START_BYTES, START_BYTES + DATA_BYTES, MIB):
                await store.write(offset, [b"x" * MIB])

    asyncio.run(fill())
    return lab


@pytest.fixture
def bars(monkeypatch):
    """The reports of the latest progress bar with each title."""
    bars = {}

    def progress_bar(title):
        reports = bars[title] = []
        return nullcontext(lambda *report: reports.append(report))

    for module in ("common.actions", "backups", "disk.images", "restore"):
        monkeypatch.setattr(
            import_module(f"pyiscsi_target.cli.{module}"), "progress_bar", progress_bar
        )
    return bars


def assert_steady(reports, most_bytes=3 * DATA_BYTES):
    """Check that the bar rises to its total without a leap, and does not linger at the end."""
    (total,) = {total for _, total in reports}
    done = [0, *(done for done, _ in reports)]
    assert most_bytes / 3 <= done[-1] == total <= most_bytes
    assert done.count(total) < len(done) / 3
    for before, after in pairwise(done):
        assert 0 <= after - before < total / 2


@pytest.mark.slow
def test_conversion_and_its_verification_advance_steadily(lab, bars):
    run("disk", "convert", "a.vhdx", "copy.img")
    assert_steady(bars["copying"])
    assert_steady(bars["verifying"])


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--snapshot", "first")])
def test_clone_advances_steadily_through_the_data_of_a_parent(lab, bars, options):
    run("disk", "snapshot", "first", "a")
    run("disk", "clone", "a", "copy", *options)
    assert_steady(bars["copying"])


def test_clone_advances_steadily_if_a_child_replaces_the_data_of_its_parent(lab, bars):
    async def overwrite():
        async with open_image(lab.directory / "a.vhdx", read_only=False) as store:
            await store.write(START_BYTES, [b"y" * DATA_BYTES])

    run("disk", "snapshot", "first", "a")
    asyncio.run(overwrite())
    run("disk", "clone", "a", "copy")
    assert_steady(bars["copying"], 3 * DATA_BYTES // 2)


@pytest.mark.slow
@pytest.mark.parametrize("backup_format", ["vhdx", "raw"])
def test_backup_verification_and_restores_advance_steadily(lab, bars, backup_format):
    lab.back_up("--format", backup_format)
    assert_steady(bars.pop("backing up"))
    run("backups", "verify", lab.destination)
    assert_steady(bars.pop("verifying"))
    run("backups", "restore", lab.destination, "a", "--alone")
    assert_steady(bars.pop("verifying"))
    assert_steady(bars.pop("restoring"))
    run("restore", lab.destination, lab.directory.parent / "new", "--yes")
    assert_steady(bars.pop("restoring"))


@pytest.mark.slow
def test_recovery_of_a_server_advances_steadily(lab, bars):
    lab.back_up()
    shutil.rmtree(lab.state_dir)
    for name in ("a.vhdx", "empty.img", "config.toml"):
        (lab.directory / name).unlink()
    run("init", "--empty")
    run("backups", "restore-server", lab.destination)
    assert_steady(bars["copying"])


@pytest.mark.slow
def test_copy_of_a_lost_file_advances_steadily(tmp_path):
    image, copy, reports = tmp_path / "lost.img", tmp_path / "copy.img", []
    with image.open("wb") as file:
        file.seek(START_BYTES)
        file.write(b"x" * DATA_BYTES)
    with open_image(image, read_only=True) as store:
        space = SpacePlan(copy, "the copy")
        copy_open_file(store.file, copy, space, lambda *report: reports.append(report), 0)
    assert_steady(reports)


@pytest.mark.slow
def test_incremental_backup_and_its_verification_count_only_the_changes(lab, bars):
    with lab.serving():
        lab.back_up("--format", "vhdx")
        for block in range(8):
            lab.write("a", START_BYTES + block * MIB, b"y" * 4096)
        lab.back_up()
    assert_steady(bars["backing up"], 8 * MIB)
    run("backups", "verify", lab.destination)
    assert_steady(bars["verifying"], DATA_BYTES + MIB)


@pytest.mark.slow
def test_backup_reports_a_hole_so_that_it_can_be_cancelled_there(lab, bars):
    lab.back_up("--disk", "empty")
    assert len(bars["backing up"]) > 1  # the last report follows the complete image


@pytest.mark.slow
def test_backup_counts_the_sizes_if_the_estimate_hangs(lab, bars, monkeypatch):
    recovered = threading.Event()
    monkeypatch.setattr(handler, "ESTIMATE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(handler, "estimate_data_bytes", lambda store: recovered.wait())
    try:
        lab.back_up()
    finally:
        recovered.set()
    assert bars["backing up"][-1] == (2 * SIZE_BYTES, 2 * SIZE_BYTES)


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [False, True])
def test_deletion_of_a_snapshot_has_no_total_until_it_has_measured_the_data(lab, bars, is_served):
    run("disk", "snapshot", "first", "a")
    with lab.serving():
        lab.write("a", START_BYTES, b"y" * MIB)
    with lab.serving() if is_served else nullcontext():
        run("disk", "delete-snapshot", "first", "a")
    assert bars["merging"][0] == (0, 0)
