"""What each disk, snapshot and backup must contain, and the rules that hold after every step.

After simultaneous or interrupted commands, several results are correct. The model therefore keeps
a set of possible contents, which shrinks to one as soon as the disk can be read.
"""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pyiscsi_target.backup.reading import open_backup_image
from pyiscsi_target.client import ClientError
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.images.snapshots import snapshot_path
from pyiscsi_target.storage.open import open_image
from tests.lifecycle.hosts import (
    BLOCK_BYTES,
    RIVAL,
    Content,
    Hosts,
    content_of,
    overwritten,
    trimmed,
)
from tests.lifecycle.lab import View
from tests.lifecycle.processes import Json, Process, Violation, require
from tests.lifecycle.steps import Command

# A reservation may end when its host is purged, or when the disk leaves a target.
_END_RESERVATIONS = {"free", "detach", "unmap", "remove-target", "change-target"}
_REPLACE_FILES = {"snapshot", "restore", "delete-snapshot", "run-backup-job"}
# These may create a disk from a backup, or give a disk the WWN that it has there.
_RECOVERIES = {"restore-disk", "restore-server", "restore-identity"}


@dataclass(frozen=True)
class Run:
    """A command that has ended."""

    command: Command
    process: Process

    @property
    def action(self) -> str:
        return self.command.action

    @property
    def succeeded(self) -> bool:
        return self.process.status == 0

    @property
    def may_have_acted(self) -> bool:
        """Whether it has succeeded, was interrupted, or has asked to be repeated."""
        process = self.process
        return self.succeeded or process.is_disturbed or "again" in process.stderr


@dataclass(eq=False)
class Image:
    """An image file, which outlives the name and the config entry of its disk."""

    possible: set[Content]
    history: set[Content] = field(default_factory=set)
    """Every content that it may have had during the current step."""
    snapshots: dict[str, Content] = field(default_factory=dict)
    name: str | None = None
    wwn: str | None = None
    exists: bool = False
    is_reserved: bool = False
    may_have_keys: bool = False
    may_have_old_wwn: bool = False
    is_foreign: bool = False
    """Whether the server may have no record of having created the file, and so must keep it."""

    def write(self, start: int, blocks: Content, *, is_certain: bool = True) -> None:
        written = {overwritten(content, start, blocks) for content in self.possible}
        self.possible = written if is_certain else self.possible | written
        self.history |= written


@dataclass(frozen=True)
class Copy:
    """One disk in one backup."""

    image: Image
    identity: object
    """The same for all copies of one disk, even if that disk was restored in between."""
    content: Content


def require_among(found: Content, possible: Collection[Content], rule: str, what: object) -> None:
    if found not in possible:
        expected = next(iter(possible), ())
        length = max(len(found), len(expected))
        pairs = zip(*(one + (0,) * (length - len(one)) for one in (found, expected)), strict=True)
        wrong = [(block, *pair) for block, pair in enumerate(pairs) if pair[0] != pair[1]]
        raise Violation(rule, f"{what}: {len(wrong)} of (block, found, expected): {wrong[:3]}")


class Model:
    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self.images: dict[Path, Image] = {}
        self._backups: dict[Path, dict[str, Copy]] = {}
        self._released: set[object] = set()
        self._wwns: set[str] = set()
        self._verified: dict[Path, object] = {}

    def image_of(self, view: View, disk: str) -> Image | None:
        return self.images.get(Path(view.disks[disk]["path"])) if disk in view.disks else None

    def lose_state(self) -> None:
        for image in self.images.values():
            image.wwn, image.is_reserved, image.is_foreign = None, False, True

    async def update(self, before: View, runs: Sequence[Run], after: View) -> None:
        """Apply the commands of a step, and check the state after it. Raises Violation."""
        self._apply_restores(before, runs)
        old = {name: self.image_of(before, name) for name in before.disks}
        self._track_images(before, runs, after)
        self._apply_recoveries(runs, after, old.values())
        try:
            await self._check_backups(before, runs, after, old)
            for name, disk in after.disks.items():
                image = self.images[Path(disk["path"])]
                self._check_identity(name, disk, image, before)
                await self._check_snapshots(disk, image, runs)
                await self._check_content(name, image, after)
                await self._check_reservation(name, image, runs, after)
        except StorageError as error:
            raise Violation("images can be read", error) from error
        except ClientError as error:
            raise Violation("hosts can read", error) from error
        has_deleted = any(run.action.startswith(("delete-snapshot", "run-")) for run in runs)
        for path, image in self.images.items():
            image.history = set(image.possible)
            for name in [*image.snapshots] if has_deleted else ():  # also of a disk just detached
                if snapshot_path(path, name) not in after.files:
                    del image.snapshots[name]

    def _apply_restores(self, before: View, runs: Sequence[Run]) -> None:
        restored: dict[Image, set[Content]] = {}
        certain = set()
        for run in runs:
            if run.action in ("restore", "restore-disk") and run.may_have_acted:
                for image, sources in self._restored_by(run, before, runs):
                    restored.setdefault(image, set()).update(sources)
                    is_in_place = run.action == "restore" or (
                        run.process.result.get("disk") in before.disks
                        and "path" not in run.process.result
                    )
                    certain |= {image} if run.succeeded and is_in_place else set()
        for image, sources in restored.items():
            image.possible = sources if image in certain else image.possible | sources
            image.history |= sources

    def _restored_by(self, run: Run, before: View, runs: Sequence[Run]):
        """Yield each image that a command restores, with its possible new contents."""
        others = {other.action for other in runs if other is not run}
        if run.action == "restore":
            for image in filter(None, (self.image_of(before, name) for name in run.command.disks)):
                yield image, self._snapshot_contents(image, run.command.fields["snapshot"], runs)
            return
        result, name = run.process.result, run.command.fields["disk"]
        if "path" in result or run.command.fields.get("as_copy"):  # it has created a new disk
            return
        named = self.image_of(before, result.get("disk", name))
        for image in [named] if named else self.images.values():
            sources = self._contents_in_backup(run, name, image)
            yield (
                image,
                sources | (image.history if others & {"backup", "run-backup-job"} else set()),
            )

    def _contents_in_backup(self, run: Run, name: str, image: Image | None) -> set[Content]:
        """Return the copies that a command may have restored for a disk, which it calls `name`."""
        copies = [(path, *one) for path, its in self._backups.items() for one in its.items()]
        same = {copy.identity for _, disk, copy in copies if copy.image is image or disk == name}
        found = [
            (disk, copy)
            for path, disk, copy in copies
            if run.process.result.get("backup") in (None, str(path))
        ]
        if image is not None and image.may_have_old_wwn:
            return {copy.content for _, copy in found}
        return {copy.content for _, copy in found if copy.identity in same}

    def _apply_recoveries(
        self, runs: Sequence[Run], after: View, configured: Collection[Image | None]
    ) -> None:
        """Allow for the identities and reservations that commands take from a backup."""
        for run in (one for one in runs if one.action in _RECOVERIES and one.may_have_acted):
            for image in self.images.values():
                # A detached image gets a new WWN if a restored disk takes its own.
                if run.action == "restore-identity" or image not in configured:
                    image.wwn, image.may_have_old_wwn = None, True
                    image.may_have_keys |= run.action == "restore-server"
        wwns = [disk["wwn"] for disk in after.disks.values() if disk["wwn"]]
        require(len(wwns) == len({*wwns}), "no two disks have the same WWN", wwns)

    def _snapshot_contents(self, image: Image, name: str, runs: Sequence[Run]) -> set[Content]:
        known = {image.snapshots[name]} if name in image.snapshots else set()
        is_new = any(run.action == "snapshot" and run.may_have_acted for run in runs)
        return known | (image.history if is_new else set())

    def _track_images(self, before: View, runs: Sequence[Run], after: View) -> None:
        """Forget the images that were deleted, and add the new ones."""
        new: set[Content] = set()
        recoveries = [run for run in runs if run.action in _RECOVERIES and run.may_have_acted]
        if recoveries and any(run.action in ("backup", "run-backup-job") for run in runs):
            new = new.union(*(image.history for image in self.images.values()))
        for run in runs:
            if run.action != "clone":
                new |= {()} if run.action in ("create-disk", "attach") else set()
            elif (source := self.image_of(before, run.command.fields["disk"])) is None:
                new |= {()}.union(*(image.history for image in self.images.values()))
            elif snapshot := run.command.fields.get("snapshot"):
                new |= self._snapshot_contents(source, snapshot, runs)
            else:
                new |= source.history
        deletions = [run for run in runs if run.action == "delete-image" and run.may_have_acted]
        paths = {*after.images, *(Path(disk["path"]) for disk in after.disks.values())}
        for path, image in [*self.images.items()]:
            is_deleted = any(run.process.result.get("path") == str(path) for run in deletions)
            if image.exists and path not in after.files:
                require(deletions, "only `disk delete-image` deletes an image", path)
            if is_deleted or path not in paths:
                del self.images[path]
        for path in paths:
            if (image := self.images.get(path)) is None:
                possible = new.union(*(self._recovered(run, path) for run in recoveries))
                image = self.images[path] = Image(possible, set(possible))
            # A kill can separate a new file from its record.
            is_new = not image.exists or any(run.action in _REPLACE_FILES for run in runs)
            image.is_foreign |= is_new and any(run.process.is_disturbed for run in runs)
            image.exists = path in after.files

    def _recovered(self, run: Run, path: Path) -> set[Content]:
        """Return what a new image may contain if this command has created it."""
        name = run.command.fields.get("disk") if run.action == "restore-disk" else path.stem
        names = {name, re.sub(r"-\d+$", "", name)}  # a name that is taken gets a number
        return set().union(*(self._contents_in_backup(run, one, None) for one in names))

    def _check_identity(self, name: str, disk: Json, image: Image, before: View) -> None:
        stayed = any(one["path"] == disk["path"] for one in before.disks.values())
        if not stayed and name != image.name:  # an image that is attached under another name
            self._wwns.discard(image.wwn)
            image.wwn = None
        image.name = name
        if (wwn := disk["wwn"]) is not None and image.exists:
            require(image.wwn in (None, wwn), "a disk keeps its WWN", name)
            is_new = wwn not in self._wwns
            require(image.wwn or is_new or image.may_have_old_wwn, "a new disk has a new WWN", name)
            image.wwn = wwn
            self._wwns.add(wwn)

    def _has_changed(self, key: Path, files: Sequence[Path]) -> bool:
        """Return whether files were touched since the last call, so that they must be read."""
        stats = [(file, file.stat()) for file in sorted(files)]
        mark = [(file, one.st_ino, one.st_size, one.st_mtime_ns) for file, one in stats]
        previous, self._verified[key] = self._verified.get(key), mark
        return previous != mark

    async def _check_snapshots(self, disk: Json, image: Image, runs: Sequence[Run]) -> None:
        path = Path(disk["path"])
        intact = [one["name"] for one in disk["snapshots"] if one["complete"]]
        for name in [*image.snapshots]:
            deletions = [
                run
                for run in runs
                if (run.action == "delete-snapshot" and run.command.fields["snapshot"] == name)
                or run.action.startswith("run-")
            ]
            if name not in intact:
                is_allowed = any(run.may_have_acted for run in deletions)
                require(is_allowed, "snapshots stay until they are deleted", f"{path}@{name}")
                del image.snapshots[name]
        if self._has_changed(path, [snapshot_path(path, name) for name in intact]) or (
            image.snapshots.keys() != {*intact}
        ):
            for name in intact:
                found = await content_of(open_image(snapshot_path(path, name), read_only=True))
                possible = self._snapshot_contents(image, name, runs) or image.history
                require_among(found, possible, "a snapshot holds its disk's data", f"{path}@{name}")
                image.snapshots[name] = found

    async def _check_content(self, name: str, image: Image, view: View) -> None:
        disk = view.disks[name]
        if unit := await self._hosts.unit(view, name):
            found = trimmed(await unit.read(0, view.served[name]["size_bytes"] // BLOCK_BYTES))
        elif view.status is None and image.exists and len(image.possible) == 1:
            found = await content_of(open_image(Path(disk["path"]), read_only=True))
        else:
            return
        require_among(found, image.possible, "hosts read what they wrote", name)
        image.possible = {found}

    async def _check_reservation(
        self, name: str, image: Image, runs: Sequence[Run], view: View
    ) -> None:
        if any(run.action in _END_RESERVATIONS for run in runs):
            image.is_reserved = False
        image.may_have_keys |= any(run.action == "validate" for run in runs)
        if (served := view.served.get(name)) is None:
            return
        keys = served["reservations"]["registrations"]
        require(image.may_have_keys or not keys, "a new disk has no reservations", name)
        if image.is_reserved:
            require(served["reservations"]["type"], "a reservation is kept", name)
            if unit := await self._hosts.unit(view, name, RIVAL):
                await unit.require_fenced()

    async def _check_backups(
        self, before: View, runs: Sequence[Run], after: View, old: dict[str, Image | None]
    ) -> None:
        known = dict(self._backups)
        for run in runs:
            if run.action == "forget-destination":
                self._released |= {
                    copies[name].identity
                    for copies in known.values()
                    for name in run.command.disks
                    if name in copies
                }
        self._backups = {path: known.get(path, {}) for path in after.backups}
        for destination in {path.parent for path in after.backups}:
            files = [file for file in after.files if file.is_relative_to(destination)]
            is_changed = self._has_changed(destination, files)
            for path, backup in after.backups.items() if is_changed else ():
                require(backup.manifest, "a backup has a manifest", backup.error)
                for name, stored in backup.images.items() if path.parent == destination else ():
                    found = await content_of(open_backup_image(stored))
                    if path in known:
                        possible = {known[path][name].content}
                    else:
                        image = old.get(name) or self.image_of(after, name) or Image({()}, {()})
                        possible = image.history
                        self._backups[path][name] = Copy(image, stored.seed or image, found)
                    require_among(found, possible, "a backup holds its disk's data", stored.path)
        self._check_retention(before, runs, known)

    def _check_retention(
        self, before: View, runs: Sequence[Run], known: dict[Path, dict[str, Copy]]
    ) -> None:
        """Check that each disk has as many copies as `--keep` asks for, if it had that many."""
        deleted = {run.command.fields["folder"] for run in runs if run.action == "delete-backup"}
        settings = [*before.jobs.values(), *(run.command.fields for run in runs)]
        keep = min((one["keep"] for one in settings if one.get("keep")), default=1 << 30)
        if before.jobs:
            keep = min(keep, 7)  # the default

        def counts(backups: dict[Path, dict[str, Copy]]) -> Counter[tuple[Path, object]]:
            return Counter(
                (path.parent, copy.identity)
                for path, copies in backups.items()
                for copy in copies.values()
                if copy.identity not in self._released
            )

        remaining = counts(self._backups)
        for (destination, identity), had in counts(known).items():
            has = remaining[destination, identity]
            details = f"{destination} has {has} of {had} copies of the disk {identity}"
            require(has >= min(had, keep) - len(deleted), "backups are kept", details)
