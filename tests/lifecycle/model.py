"""What each disk, snapshot and backup must contain, and the rules that hold after every step.

After simultaneous or interrupted commands, several results are correct. The model therefore keeps
a set of possible contents, which shrinks to one as soon as the disk can be read.
"""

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

    def write(self, start: int, blocks: Content, *, is_certain: bool = True) -> None:
        written = {overwritten(content, start, blocks) for content in self.possible}
        self.possible = written if is_certain else self.possible | written
        self.history |= written


@dataclass(frozen=True)
class Copy:
    """One disk in one backup."""

    image: Image
    wwn: str | None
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
        self._released: set[Image] = set()
        self._wwns: set[str] = set()
        self._verified: dict[Path, object] = {}

    def image_of(self, view: View, disk: str) -> Image | None:
        return self.images.get(Path(view.disks[disk]["path"])) if disk in view.disks else None

    async def update(self, before: View, runs: Sequence[Run], after: View) -> None:
        """Apply the commands of a step, and check the state after it. Raises Violation."""
        self._apply_restores(before, runs)
        old = {name: self.image_of(before, name) for name in before.disks}
        self._track_images(before, runs, after)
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
        for image in self.images.values():
            image.history = set(image.possible)

    def _apply_restores(self, before: View, runs: Sequence[Run]) -> None:
        restored: dict[Image, set[Content]] = {}
        certain = set()
        for run in runs:
            if run.action in ("restore", "restore-disk") and run.may_have_acted:
                for image, sources in self._restored_by(run, before, runs):
                    restored.setdefault(image, set()).update(sources)
                    certain |= {image} if run.succeeded else set()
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
        backups = [
            copies
            for path, copies in self._backups.items()
            if result.get("backup") in (None, str(path))
        ]
        renamed = [copies[name].image for copies in backups if name in copies]
        named = self.image_of(before, result.get("disk", name))
        for image in [named] if named else renamed:
            sources = {
                copy.content
                for copies in backups
                for disk, copy in copies.items()
                if copy.image is image or disk == name
            }
            yield (
                image,
                sources | (image.history if others & {"backup", "run-backup-job"} else set()),
            )

    def _snapshot_contents(self, image: Image, name: str, runs: Sequence[Run]) -> set[Content]:
        known = {image.snapshots[name]} if name in image.snapshots else set()
        is_new = any(run.action == "snapshot" and run.may_have_acted for run in runs)
        return known | (image.history if is_new else set())

    def _track_images(self, before: View, runs: Sequence[Run], after: View) -> None:
        """Forget the images that were deleted, and add the new ones."""
        new: set[Content] = set()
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
            image = self.images.setdefault(path, Image(set(new), set(new)))
            image.exists = path in after.files

    def _check_identity(self, name: str, disk: Json, image: Image, before: View) -> None:
        stayed = any(one["path"] == disk["path"] for one in before.disks.values())
        if not stayed and name != image.name:  # an image that is attached under another name
            self._wwns.discard(image.wwn)
            image.wwn = None
        image.name = name
        if (wwn := disk["wwn"]) is not None and image.exists:
            require(image.wwn in (None, wwn), "a disk keeps its WWN", name)
            require(image.wwn or wwn not in self._wwns, "a new disk has a new WWN", name)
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
                    copies[name].image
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
                        self._backups[path][name] = Copy(image, image.wwn, found)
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

        def counts(backups: dict[Path, dict[str, Copy]]) -> Counter[tuple[Path, Image]]:
            return Counter(
                (path.parent, copy.image)
                for path, copies in backups.items()
                for copy in copies.values()
                if copy.image not in self._released
            )

        remaining = counts(self._backups)
        for (destination, image), had in counts(known).items():
            has = remaining[destination, image]
            details = f'{destination} has {has} of {had} copies of disk "{image.name}"'
            require(has >= min(had, keep) - len(deleted), "backups are kept", details)
