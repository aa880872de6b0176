"""Hosts are warned before space runs out, but only if the disk can need more."""

from dataclasses import replace

import pytest

from pyiscsi_target.config.model import DiskConfig
from pyiscsi_target.disks.free_space import FreeSpace, warning_bytes
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.settings import DiskSettings
from tests.support.storage.logical_unit import make_disk, make_nexus

MIB, GIB = 1 << 20, 1 << 30
ONE = make_nexus("one")
LOW = [Asc.THIN_PROVISIONING_SOFT_THRESHOLD_REACHED]


def config(**keys):
    return DiskConfig.model_construct(space_warning=None, **keys)


@pytest.mark.parametrize(
    ("keys", "size_bytes", "threshold_bytes"),
    [
        ({}, 100 * GIB, 10 * GIB),
        ({}, 2 * GIB, GIB),
        ({"space_warning": 5 * GIB}, 100 * GIB, 5 * GIB),
        ({"space_warning": 0}, 100 * GIB, 0),
    ],
)
def test_threshold_defaults_to_a_tenth_of_the_disk_size(keys, size_bytes, threshold_bytes):
    found = warning_bytes(DiskConfig.model_construct(**{"space_warning": None, **keys}), size_bytes)
    assert found == threshold_bytes


@pytest.fixture
def unit():
    """A disk of 64 MiB that warns below 8 MiB."""
    unit = make_disk(DiskSettings(thin=True, space_warning_bytes=8 * MIB), size_bytes=64 * MIB)
    assert unit.thin
    unit.attentions.attach(ONE)
    return unit


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("space_warning", "allocated_mib", "available_mib", "warned"),
    [
        (None, 0, 7, True),
        (None, 0, 9, False),
        (None, 58, 7, False),  # it can grow by only 6 MiB
        (8 * MIB, 58, 7, True),  # an explicit threshold always applies
    ],
)
def test_hosts_are_warned_only_if_the_disk_can_run_out_of_space(
    unit, space_warning, allocated_mib, available_mib, warned
):
    configured = DiskConfig.model_construct(space_warning=space_warning)
    FreeSpace(unit).found(configured, available_mib * MIB, allocated_mib * MIB)
    assert unit.attentions.pending.get(ONE, []) == (LOW if warned else [])


@pytest.mark.slow
def test_space_is_probed_more_often_while_hosts_fill_the_disk(unit):
    space = FreeSpace(unit)
    space.found(config(), 20 * MIB, 0)
    assert not space.runs_low
    unit.statistics.write_bytes += 5 * MIB
    space.found(config(), 15 * MIB, 5 * MIB)
    assert space.runs_low  # 7 MiB until the warning
    space.found(config(), 15 * MIB, 5 * MIB)
    assert not space.runs_low  # no writes since the last probe


@pytest.mark.slow
def test_fixed_disk_with_a_snapshot_warns_the_operator_but_not_the_hosts(unit):
    unit.store.capabilities = replace(unit.store.capabilities, stays_thick=True)
    unit.take_store(unit.store, unit.settings)
    assert unit.attentions.pending[ONE] == [Asc.INQUIRY_DATA_HAS_CHANGED]
    FreeSpace(unit).found(config(), 7 * MIB, 0)
    assert unit.space_is_low
    assert LOW[0] not in unit.attentions.pending[ONE]


@pytest.mark.parametrize(("allocated_mib", "is_low"), [(1, True), (64, False)])
def test_thick_disk_warns_the_operator_unless_it_is_fully_allocated(unit, allocated_mib, is_low):
    unit.take_store(unit.store, replace(unit.settings, thin=False))
    configured = DiskConfig.model_construct(space_warning=8 * MIB, thin=False)
    FreeSpace(unit).found(configured, 7 * MIB, allocated_mib * MIB)
    assert unit.space_is_low == is_low
