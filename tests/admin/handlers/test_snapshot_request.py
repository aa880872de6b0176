"""The steps of a snapshot request, and what it reports if a disk fails or is in use."""

import asyncio
from contextlib import ExitStack, asynccontextmanager
from functools import partial

import pytest

from pyiscsi_target.admin.actions.disks.image_files import _Files
from pyiscsi_target.admin.control import ControlError
from pyiscsi_target.admin.control.messages import on_progress
from pyiscsi_target.admin.control.requests import ChangeSnapshotRequest, SnapshotRequest
from pyiscsi_target.admin.handlers.pause import _StillBusy
from pyiscsi_target.admin.handlers.snapshot_request import change_labels, change_snapshots
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.deletion_marker import deletion_marker
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.images.snapshot_changes import DELETE, RESTORE, TAKE
from pyiscsi_target.storage.images.snapshot_metadata import Label, read_label, replace_label
from pyiscsi_target.storage.images.snapshots import take_snapshot
from pyiscsi_target.storage.snapshot_names import snapshot_path
from tests.support.storage.logical_unit import make_disk

NAMES = ["a", "b", "c"]
FAILURE = StorageError(StorageFault.MEDIUM, "failed")


class Disks(_Files):
    """Raw files with the snapshot "old", which no request changes: it only lists its `steps`."""

    def __init__(self, directory, held):
        super().__init__([], held, None)
        self.images = {name: directory / f"{name}.img" for name in NAMES}
        for image in self.images.values():
            image.write_bytes(bytes(512))
            take_snapshot(image, "old", None)
        self.steps = []
        self.errors = {}  # by the number of the step
        self.reasons = []  # why they are in use
        self.units = {}
        self.children = {}
        self.calls = {}  # the keywords of the last call of each function, by its name

    def _step(self, *step):
        self.steps.append(step)
        if error := self.errors.get(len(self.steps)):
            raise error

    async def image(self, disk, change):
        return self.images[disk]

    def unit(self, disk):
        return self.units.get(disk)

    def size_bytes(self, disk):
        return 512

    async def read(self, disk, call):
        if isinstance(call, partial):
            self.calls[call.func.__name__] = call.keywords
        return call()

    def why_in_use(self, disks):
        return self.reasons

    @asynccontextmanager
    async def paused(self, images, change, request):
        yield self.children

    async def exchange(self, disk, step, *, keeps_content):
        self.calls[step.func.__name__] = step.keywords
        await asyncio.sleep(0)  # steps that run together would overlap here
        self._step(disk, keeps_content)

    async def measure(self, disk, deletion, progress):
        deletion.total_bytes = 10

    async def delete(self, disk, deletion, progress):
        self._step(disk)
        progress(4, 10)


@pytest.fixture
def disks(tmp_path):
    with ExitStack() as held:
        yield Disks(tmp_path, held)


async def change(disks, kind, **options):
    name = "new" if kind is TAKE else "old"
    request = SnapshotRequest(disks=NAMES, snapshot=name, **options)
    return await change_snapshots(disks, kind, request)


async def error_of(disks, kind, **options):
    with pytest.raises(ControlError) as raised:
        await change(disks, kind, **options)
    return str(raised.value)


async def test_failed_snapshot_lists_only_the_disks_that_could_not_be_undone(disks):
    disks.errors = {3: FAILURE, 5: FAILURE}
    assert await error_of(disks, TAKE) == 'disk "c": failed; disks that keep the snapshot: b'
    assert disks.steps == [(disk, True) for disk in "abcab"]


async def test_restore_stops_at_the_first_error(disks):
    disks.errors = {2: FAILURE}
    disks.children = dict.fromkeys(NAMES)
    assert await error_of(disks, RESTORE) == 'disk "b": failed; disks already changed: a'
    assert disks.steps == [("a", False), ("b", False)]


async def test_restore_needs_force_if_a_disk_is_in_use(disks):
    disks.reasons = ["in use"]
    assert await error_of(disks, RESTORE) == "in use"
    assert not disks.steps
    await change(disks, RESTORE, force=True)
    assert len(disks.steps) == len(NAMES)


@pytest.mark.parametrize(("kind", "harmful"), [(TAKE, []), (DELETE, []), (RESTORE, ["in use"])])
async def test_dry_run_changes_nothing_and_finds_harm_only_in_a_restore(disks, kind, harmful):
    disks.reasons = ["in use"]
    response = await change(disks, kind, dry_run=True)
    assert (response.harmful, disks.steps) == (harmful, [])


@pytest.mark.parametrize(
    ("error", "start"),
    [
        (FAILURE, 'disk "b": failed'),
        (ControlError("cancelled"), 'disk "b": cancelled'),
        (_StillBusy("b"), 'disk "b" still has I/O'),
    ],
)
async def test_failed_deletion_specifies_its_disk_once(disks, error, start):
    disks.errors = {2: error}
    deletion_marker(snapshot_path(disks.images["b"], "old")).touch()
    message = await error_of(disks, DELETE)
    assert message.startswith(start)
    assert message.endswith("partly deleted, so delete it again; disks already changed: a")


async def test_deletion_reports_the_progress_of_all_disks_together(disks):
    reports = []
    token = on_progress.set(lambda done, total: reports.append((done, total)))
    try:
        await change(disks, DELETE)
    finally:
        on_progress.reset(token)
    assert reports == [(4, 30), (14, 30), (24, 30)]


async def test_job_cannot_delete_a_snapshot_that_it_has_not_taken(disks):
    assert "was not taken by this job" in await error_of(disks, DELETE, job="hourly")
    assert not disks.steps


async def test_only_a_jobs_snapshot_can_be_made_to_expire_again(disks):
    async def expire(**options):
        request = ChangeSnapshotRequest(disks=["a"], snapshot="old", exempt=False, **options)
        await change_labels(disks, request)
        label = read_label(snapshot)
        return label.job, label.exempt_from

    snapshot = snapshot_path(disks.images["a"], "old")
    with pytest.raises(ControlError, match="cannot expire"):
        await expire()
    replace_label(snapshot, Label(exempt_from="hourly"))
    assert await expire(dry_run=True) == ("", "hourly")
    assert await expire() == ("hourly", "")


@pytest.mark.parametrize(
    ("job", "read_only", "checks"),
    [
        ("hourly", False, set()),
        ("", True, {"require_unneeded"}),
        ("", None, {"require_unneeded"}),  # a file without a config
    ],
)
async def test_checks_of_a_new_snapshot_depend_on_its_job_and_disk(
    disks, monkeypatch, job, read_only, checks
):
    monkeypatch.setattr(snapshots, "why_unschedulable", lambda image: None)  # as with reflinks
    disks.is_served = True
    if read_only is not None:
        disks.units = dict.fromkeys(NAMES, make_disk(DiskSettings(read_only=read_only)))
    await change(disks, TAKE, job=job)
    assert disks.calls.keys() == {*checks, "require_takeable", "take_snapshot"}
    assert disks.calls["require_takeable"]["is_served"]
    assert disks.calls["require_takeable"]["is_scheduled"] == bool(job)
    assert disks.calls["take_snapshot"]["size_bytes"] == 512


async def test_missing_record_of_reservations_matters_only_if_they_are_restored(disks):
    disks.units = {name: make_disk() for name in NAMES}
    disks.units["a"].restore_reservations = pytest.fail
    await change(disks, RESTORE)
    assert "record_restore" in disks.calls

    disks.reasons = ["in use"]
    preview = await change(disks, RESTORE, with_reservations=True, dry_run=True)
    assert ["no readable record" in reason for reason in preview.harmful] == [True, False]


@pytest.mark.parametrize("skips_estimate", [False, True])
async def test_dry_run_of_a_deletion_measures_unless_it_is_told_not_to(disks, skips_estimate):
    measured = []

    async def measure(disk, deletion, progress):
        measured.append(disk)

    disks.measure = measure
    await change(disks, DELETE, dry_run=True, skips_estimate=skips_estimate)
    assert measured == ([] if skips_estimate else NAMES)
