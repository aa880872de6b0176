"""The space plan, on real small file systems."""

import os
import shutil

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.space import SpacePlan
from tests.support.storage.images import MIB
from tests.support.system.small_file_system import small_file_system

pytestmark = pytest.mark.slow


@pytest.fixture
def drive(tmp_path):
    with small_file_system(tmp_path) as mounted:
        yield mounted


def plan_with(drive, reserve_bytes):
    return SpacePlan(drive / "new" / "a.img", "the copy", {drive.stat().st_dev: reserve_bytes})


def test_an_estimate_that_does_not_fit_is_rejected_with_the_figures(drive):
    plan = plan_with(drive, 8 * MIB)
    plan.require(shutil.disk_usage(drive).free - 8 * MIB)
    with pytest.raises(StorageError, match=r"the copy: it needs 40 MiB.* 8 MiB must stay") as error:
        plan.require(40 * MIB)
    assert error.value.fault is StorageFault.OUT_OF_SPACE


@pytest.mark.parametrize(("share", "is_named"), [(4, True), (10, False)])
def test_refusal_names_space_warning_if_lowering_it_would_help(drive, share, is_named):
    total_bytes = shutil.disk_usage(drive).total
    with pytest.raises(StorageError, match="must stay free") as error:
        plan_with(drive, total_bytes // share).require(total_bytes)
    assert ("space_warning" in str(error.value)) == is_named


def test_writing_stops_at_the_reserve_while_another_writer_takes_space(drive):
    plan = plan_with(drive, 8 * MIB)

    def write_until_stopped(ours, theirs):
        while True:
            theirs.write(os.urandom(MIB // 4))
            plan.take(MIB // 4)
            ours.write(os.urandom(MIB // 4))

    with (
        open(drive / "ours", "wb", buffering=0) as ours,
        open(drive / "theirs", "wb", buffering=0) as theirs,
        pytest.raises(StorageError),
    ):
        write_until_stopped(ours, theirs)
    assert 7.5 * MIB <= shutil.disk_usage(drive).free < 9 * MIB


def test_an_operation_that_returns_its_space_may_use_half_of_what_is_left(drive):
    free_bytes = shutil.disk_usage(drive).free
    plan = plan_with(drive, 2 * free_bytes)
    plan.require(0)
    plan.temporary().require(free_bytes // 2)
    with pytest.raises(StorageError):
        plan.temporary().require(free_bytes // 2 + MIB)


def test_only_preallocation_is_rejected_in_advance_where_data_may_be_compressed(tmp_path):
    with small_file_system(tmp_path, "btrfs") as drive:
        plan = plan_with(drive, 0)
        plan.require(1000 * MIB)
        with pytest.raises(StorageError):
            plan.require(1000 * MIB, is_data=False)


def test_data_is_rejected_in_advance_on_a_local_drive_with_a_fuse_driver(tmp_path):
    with small_file_system(tmp_path, "exfat") as drive:
        plan = plan_with(drive, 0)
        with pytest.raises(StorageError, match="it needs 1000 MiB"):
            plan.require(1000 * MIB)
