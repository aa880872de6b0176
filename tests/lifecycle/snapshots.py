"""The rules for snapshots: what they hold, and exactly which ones remain."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from pyiscsi_target.storage.images.orphans import parent_of
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.snapshot_names import snapshot_path
from tests.lifecycle.commands import Run
from tests.lifecycle.content import Content, content_of, require_among
from tests.lifecycle.images import Image, Snapshot
from tests.lifecycle.lab import View
from tests.lifecycle.processes import require


def snapshot_contents(image: Image, name: str, runs: Sequence[Run]) -> set[Content]:
    """Return what a snapshot may have held at any time during a step."""
    known = {image.snapshots[name].content} if name in image.snapshots else set()
    return known | (image.history if any(map(_takes_snapshots, runs)) else set())


def _takes_snapshots(run: Run) -> bool:
    return run.action in ("snapshot", "run-backup-job") and run.may_have_acted


async def check_snapshots(
    name: str, image: Image, before: View, runs: Sequence[Run], after: View
) -> dict[str, Content]:
    """Check and update the snapshots of the disk `name`. Returns the contents of the new ones."""
    path, runs = Path(after.disks[name]["path"]), [run for run in runs if run.may_have_acted]
    listed = {one: entry for one, entry in after.snapshots(name).items() if entry["complete"]}
    old = image.snapshots
    new = [
        one
        for one, entry in listed.items()
        if one not in old  # or it has the name of one that was deleted in the same step
        or (len(runs) > 1 and entry["taken"] != old[one].listed["taken"])
    ]
    require(not new or any(map(_takes_snapshots, runs)), "no snapshot appears by itself", new)
    gone = [one for one in old if one not in listed or one in new]
    _check_deletions(name, image, gone, [listed[one]["job"] for one in new], (before, after), runs)
    files = {one: snapshot_path(path, one) for one in listed}
    kept = {one: snapshot for one, snapshot in old.items() if one not in gone}
    for one in [*kept, *new]:
        if one in new or before.files.get(files[one]) != after.files[files[one]] or gone:
            store = open_image(files[one], read_only=True)
            size_bytes, found = store.size_bytes, await content_of(store)
            possible = image.history if one in new else {kept[one].content}
            require_among(found, possible, "a snapshot holds its disk's data", files[one])
            kept.setdefault(one, Snapshot(found, size_bytes, listed[one]))
        _check_label(kept[one], listed[one], name, runs)
    image.snapshots = kept
    if gone or new or any(run.action == "restore" for run in runs):
        children = Counter(map(parent_of, (path, *files.values())) if len(files) > 1 else ())
        for one, snapshot in kept.items():
            snapshot.has_branches = children[files[one]] > 1
    return {one: kept[one].content for one in new}


def _check_label(snapshot: Snapshot, entry: dict, disk: str, runs: Sequence[Run]) -> None:
    is_edited = any(
        run.action == "change-snapshot"
        and run.fields["snapshot"] == entry["name"]
        and (disk in run.command.disks or run.fields.get("retention") == "keep")
        for run in runs
    )
    keys = ("taken", "job", *(() if is_edited else ("description", "exempt")))
    old, new = ([*map(one.get, keys)] for one in (snapshot.listed, entry))
    require(old == new, "a snapshot keeps its time and label", (entry["name"], old, new))
    snapshot.listed = entry


def _check_deletions(
    disk: str,
    image: Image,
    gone: Sequence[str],
    jobs_of_new: Sequence[str | None],
    views: Sequence[View],
    runs: Sequence[Run],
) -> None:
    """Check that commands and jobs have deleted what they must, and nothing else."""
    allowed = {
        run.fields["snapshot"]
        for run in runs
        if run.action == "delete-snapshot" and {disk, image.name} & {*run.command.disks}
    }
    edited = {run.fields["snapshot"] for run in runs if run.action == "change-snapshot"}
    for run in (one for one in runs if one.action == "run-backup-job"):
        job = run.fields["name"]
        settings = [view.snapshot_jobs[job] for view in views if job in view.snapshot_jobs]
        # A simultaneous command may have deleted a new snapshot, or removed the job.
        keep = min((one.get("keep", 7) for one in settings), default=1)
        own = [
            name
            for name, one in image.snapshots.items()
            if one.listed["job"] == job and (not one.listed.get("exempt") or name in edited)
        ]
        expired = own[: max(0, len(own) + jobs_of_new.count(job) - keep)]
        allowed.update(expired)
        if len(runs) == 1 and run.succeeded and job in jobs_of_new:
            left = [
                one for one in expired if not (one in gone or image.snapshots[one].has_branches)
            ]
            require(not left, "a job deletes its expired snapshots", (disk, left))
    require({*gone} <= allowed, "snapshots stay until they are deleted", (disk, {*gone} - allowed))
