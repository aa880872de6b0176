"""What a snapshot request of several disks reports if one of them fails or is in use."""

from contextlib import ExitStack, asynccontextmanager

import pytest

from pyiscsi_target.admin.actions.disks.image_files import _Files
from pyiscsi_target.admin.control import ControlError
from pyiscsi_target.admin.control.messages import on_progress
from pyiscsi_target.admin.control.requests import ChangeSnapshotRequest, SnapshotRequest
from pyiscsi_target.admin.handlers.snapshot_request import change_labels, change_snapshots
from pyiscsi_target.admin.handlers.snapshots import _StillBusy
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.deletion_mark import deletion_mark
from pyiscsi_target.storage.images.snapshot_changes import DELETE, RESTORE, TAKE
from pyiscsi_target.storage.images.snapshot_marks import Label, read_label, replace_label
from pyiscsi_target.storage.images.snapshots import take_snapshot
from pyiscsi_target.storage.snapshot_names import snapshot_path

NAMES = ["a", "b", "c"]
FAILURE = StorageError(StorageFault.MEDIUM, "failed")


class Disks(_Files):
    """Raw files with the snapshot "old", which no request changes: it only lists its `steps`."""

    def __init__(self, directory, held):
        super().__init__([], held, None, dry_run=False)
        self.images = {name: directory / f"{name}.img" for name in NAMES}
        for image in self.images.values():
            image.write_bytes(bytes(512))
            take_snapshot(image, "old", None)
        self.steps = []
        self.errors = {}  # by the number of the step
        self.reasons = []  # why they are in use
        self.reasons_in_pause = []

    def _step(self, *step):
        self.steps.append(step)
        if error := self.errors.get(len(self.steps)):
            raise error

    async def image(self, disk, change):
        return self.images[disk]

    def why_in_use(self, disks):
        return self.reasons

    @asynccontextmanager
    async def paused(self, images, change, name):
        self.reasons = self.reasons_in_pause
        yield {}

    async def exchange(self, disk, step, *, keeps_content):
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
    assert await error_of(disks, TAKE) == 'disk "c": failed; disks already changed: b'
    assert disks.steps == [(disk, True) for disk in "abcab"]


async def test_restore_stops_at_the_first_error(disks):
    disks.errors = {2: FAILURE}
    assert await error_of(disks, RESTORE) == 'disk "b": failed; disks already changed: a'
    assert disks.steps == [("a", False), ("b", False)]


@pytest.mark.parametrize("when", ["reasons", "reasons_in_pause"])
async def test_restore_needs_force_if_a_disk_is_in_use_before_or_in_the_pause(disks, when):
    setattr(disks, when, ["in use"])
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
    deletion_mark(snapshot_path(disks.images["b"], "old")).touch()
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
