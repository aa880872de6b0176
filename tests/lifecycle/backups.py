"""The rules for backups: what they hold, and exactly which ones remain."""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from pyiscsi_target.backup.reading import open_backup_image
from tests.lifecycle.commands import Run
from tests.lifecycle.content import Content, content_of, require_among
from tests.lifecycle.images import Image, Timeline, require_one_instant
from tests.lifecycle.lab import View
from tests.lifecycle.processes import require

_WRITE_BACKUPS = ("backup", "run-backup-job")


@dataclass
class Copy:
    """One disk in one backup."""

    image: Image
    identity: object
    """The same for all copies of one disk, even if that disk was restored in between."""
    content: Content
    size_bytes: int
    name: str
    wwn: str | None
    is_released: bool = False
    is_damaged: bool = False
    is_stand_in: bool = False
    """Whether it is of a blank disk that was served while the real one was absent."""


Copies = dict[Path, dict[str, Copy]]
"""The copies in each backup, by the name that the disk had then."""


def may_back_up(runs: Sequence[Run]) -> bool:
    return any(run.action in _WRITE_BACKUPS and run.may_have_acted for run in runs)


def expired(backups: Copies, keep: int) -> set[Path]:
    """Return the backups of one destination that the manual lets `--keep` delete."""
    newest_first = sorted(backups, reverse=True)
    by_disk: dict[object, list[tuple[Path, Copy]]] = {}
    for path in newest_first:
        for copy in backups[path].values():
            by_disk.setdefault(copy.identity, []).extend([] if copy.is_released else [(path, copy)])
    best = (sorted(found, key=lambda one: one[1].is_damaged)[:keep] for found in by_disk.values())
    good = [path for found in by_disk.values() for path, copy in found if not copy.is_damaged]
    fullest = max(newest_first, key=good.count, default=None)
    return {*newest_first[keep:]} - {path for found in best for path, _ in found} - {fullest}


class Backups:
    def __init__(self, root: Path) -> None:
        self._root = root
        self.copies: Copies = {}
        self.elsewhere: Copies = {}
        """The backups on a drive that is not connected."""
        self._foreign: set[Path] = set()  # of a former state directory, so they never expire

    def lose_state(self) -> None:
        self._foreign = {*self.copies, *self.elsewhere}

    def __iter__(self) -> Iterator[tuple[Path, str, Copy]]:
        return ((path, *one) for path, its in self.copies.items() for one in its.items())

    def within(self, folder: Path) -> Copies:
        return {path: its for path, its in self.copies.items() if path.is_relative_to(folder)}

    def has_damage(self, folder: Path) -> bool:
        return any(copy.is_damaged for its in self.within(folder).values() for copy in its.values())

    def swap(self, folder: Path) -> None:
        """Exchange the backups below a folder for those on the other drive."""
        removed = self.within(folder)
        others = {path: its for path, its in self.copies.items() if path not in removed}
        self.copies, self.elsewhere = others | self.elsewhere, removed

    @contextmanager
    def unplugging(self, folder: Path) -> Iterator[None]:
        unplugged = self.within(folder)
        self.copies = {path: its for path, its in self.copies.items() if path not in unplugged}
        yield
        self.copies |= unplugged

    async def update(
        self,
        before: View,
        runs: Sequence[Run],
        after: View,
        images: Mapping[str, Image],
        timeline: Timeline,
    ) -> None:
        """Check the backups after a step, in which the disks had these `images`."""
        runs = [run for run in runs if run.may_have_acted]
        for path in changed_backups(before, after):
            backup, is_new = after.backups[path], path not in self.copies
            require(backup.manifest, "a backup has a manifest", backup.error)
            require(not is_new or may_back_up(runs), "no backup appears by itself", path)
            copies = self.copies.setdefault(path, {})
            for name, stored in backup.images.items():
                if not is_new and copies[name].is_damaged:
                    continue
                found = await content_of(open_backup_image(stored))
                if is_new:
                    image = images.get(name) or Image({()}, {()})
                    wwn = stored.seed and _wwn_in(name, (before, after))
                    size_bytes = stored.entry.size_bytes
                    copies[name] = Copy(image, stored.seed or image, found, size_bytes, name, wwn)
                possible = copies[name].image.history if is_new else {copies[name].content}
                require_among(found, possible, "a backup holds its disk's data", stored.path)
                if stored.release_marker in after.files and not copies[name].is_released:
                    _check_release(copies[name], stored.release_marker, runs, (before, after))
            if is_new:
                contents = {copy.image: copy.content for copy in copies.values()}
                require_one_instant(contents, timeline, path)
        self._check_retention((before, after), runs)
        if len(runs) == 1 and runs[0].action == "restore-disk" and runs[0].succeeded:
            self._check_choice(runs[0], after)
        self.copies = {path: self.copies[path] for path in after.backups}

    def _check_retention(self, views: Sequence[View], runs: Sequence[Run]) -> None:
        gone, allowed = self.copies.keys() - views[1].backups.keys(), set()
        for run in runs:
            if run.action == "delete-backup":
                allowed |= {self._root / folder for folder in run.command.folders}
            for destination, keep in self._retentions(run, views):
                backups = self.within(destination)
                own = {path: backups[path] for path in backups.keys() - self._foreign}
                allowed |= (due := expired(own, keep))
                # A backup that a damaged one depends on is kept.
                if len(runs) == 1 and run.succeeded and not self.has_damage(destination):
                    require(due <= gone, "expired backups are deleted", due - gone)
        require(gone <= allowed, "backups are kept until they expire", gone - allowed)

    def _retentions(self, run: Run, views: Sequence[View]) -> Iterator[tuple[Path, int]]:
        """Yield the destination and the `keep` that a command may have applied."""
        if run.action == "backup" and "keep" in run.fields:
            yield self._root / run.fields["folder"], run.fields["keep"]
        for view in views if run.action == "run-backup-job" else ():
            if "keep" in (job := view.jobs.get(run.fields["name"], {})):
                base = Path(view.listing["config"]).parent
                yield Path(os.path.abspath(base / job["destination"])), job["keep"]

    def _check_choice(self, run: Run, after: View) -> None:
        """Check that a restore has used the newest copies of its disks, with their sizes."""
        used = Path(run.result["backup"])
        backups = self.within(self._root / run.fields["folder"])
        require(used in backups, "a restore uses the folder that it is given", used)
        sizes = {copy.size_bytes for copy in backups[used].values()}
        for name in run.restored_disks:
            size_bytes = after.disks[name]["size_bytes"]
            is_right = size_bytes in sizes or run.result["warnings"]
            require(is_right, "a restore sets the size", size_bytes)
        if "as_copy" in run.fields and len(run.command.disks) > 1:
            return  # the copies come from the newest backup that has all of them
        newer = [one for path, its in backups.items() if path > used for one in its.values()]
        for name in backups[used].keys() & run.command.disks:
            copy = backups[used][name]
            better = [one for one in newer if one.identity == copy.identity]
            if "as_copy" in run.fields:  # only a separate copy may come from an older backup
                better = [one for one in better if not one.is_damaged]
            is_other_disk = copy.image.name != name  # the name has changed hands
            require(not better or is_other_disk, "a restore uses the newest copy", used)


def _wwn_in(name: str, views: Sequence[View]) -> str | None:
    """Return a disk's WWN, unless that has changed during the step."""
    wwns = {view.disks[name]["wwn"] for view in views if name in view.disks} - {None}
    return wwns.pop() if len(wwns) == 1 else None


def _check_release(copy: Copy, marker: Path, runs: Sequence[Run], views: Collection[View]) -> None:
    is_asked = any(run.action == "forget-destination" and run.command.disks for run in runs)
    is_served = all(copy.image.wwn in {one["wwn"] for one in it.disks.values()} for it in views)
    is_same_disk = copy.image.wwn and not (copy.image.may_have_old_wwn or copy.image.is_foreign)
    require(
        is_asked and not (is_served and is_same_disk), "only removed disks are released", marker
    )
    copy.is_released = True


def changed_backups(before: View, after: View) -> list[Path]:
    """Return the backups whose images or whose parents' images may have changed, oldest first."""
    files = {file for file, _ in before.files.items() ^ after.files.items()}
    parents = {parent for file in files if file.name != "verified.json" for parent in file.parents}
    return [
        path
        for path in sorted(after.backups)
        if any(one.parent == path.parent and one <= path for one in parents)
    ]
