"""What the disks and the snapshots of a server hold, and the rules that only their bytes decide."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.snapshot_names import snapshot_path
from tests.lifecycle.content import Content, content_of, overwritten, require_among
from tests.lifecycle.lab import DESTINATIONS, DISK_DIRECTORIES, Machine, View
from tests.lifecycle.processes import require

ONE_MOMENT = "the disks of a group are from one moment"
NOTHING_LOST = "nothing else is lost"
DELETED = "deleted"
RENAMED = "renamed"  # so the server does not have the only copy

Moments = list[dict[str, set[Content]]]
"""The contents that the disks have had together, by their names."""


@dataclass(eq=False)
class Disk:
    """A disk, even while it is detached or deleted."""

    path: Path
    content: Content = ()
    """What it held when it was last read or written."""
    parent: Path | None = None
    """The image from which it was created as a child."""
    possible: set[Content] = field(default_factory=set)
    """What it may hold now, if not just its `content`."""
    durable: set[Content] = field(default_factory=set)
    """What a power cut may leave of it, if not just its `content`."""
    needs_write_through: bool = False
    """Whether its last write was without FUA, from a node that never flushes."""
    may_be_unreadable: bool = False
    """Whether its image is gone for good, or a restore of it was interrupted."""
    is_half_restored: bool = False
    """Whether it has not been read since a restore of it was interrupted."""

    @property
    def contents(self) -> set[Content]:
        return self.possible or {self.content}

    def write(self, block: int, data: Content, *, is_durable: bool) -> None:
        old = self.durable or {self.content}
        new = {overwritten(content, block, data) for content in old}
        self.durable = new if is_durable else old | new
        self.content = overwritten(self.content, block, data)

    def observe(self, found: Content) -> bool:
        """Check what was read from the disk. Returns whether that has changed under the nodes."""
        require_among(found, self.contents, NOTHING_LOST, self.path)
        has_changed = found != self.content
        if has_changed:
            self.durable = set()
        self.content, self.possible, self.may_be_unreadable = found, set(), False
        self.is_half_restored = False
        return has_changed


@dataclass(eq=False)
class Site:
    """A server with its drives."""

    root: Path
    machine: Machine
    disks: dict[str, Disk] = field(default_factory=dict)
    files: dict[Path, Content] = field(default_factory=dict)
    """The snapshots, and the former images of disks that have got new ones."""
    unreported: set[Path] = field(default_factory=set)
    """The snapshots of interrupted commands, which need not survive the next power cut."""
    backups: set[Path] = field(default_factory=set)
    """The backups that were made with its state directory."""
    awaited: dict[Path, Path] = field(default_factory=dict)
    """The backup of each image that has not been read since its restore was interrupted."""
    lost: dict[Path, str] = field(default_factory=dict)
    """The images and snapshots that have ever been taken away, each with its fate."""
    is_unplugged: bool = False
    """Whether the second drive of images is absent."""

    def has_lost(self, path: Path, fate: str | None = None) -> bool:
        """Return whether a file, or one that it may need, was ever taken away.

        With `fate`, that must have happened in this way, and the file must still be missing.
        """
        for file, its_fate in self.lost.items():
            is_layer = "@" in file.name and file.suffix != ".img"  # a raw snapshot is a copy
            is_needed = file == path or (is_layer and image_of(file) == image_of(path))
            if is_needed and (fate is None or (its_fate == fate and not file.exists())):
                return True
        parents = (disk.parent for disk in self.disks.values() if disk.path == path)
        return any(self.has_lost(parent, fate) for parent in parents if parent is not None)

    def is_missing(self, path: Path) -> bool:
        """Return whether a file, or one that it may need, was taken away and has not returned."""
        return self.has_lost(path, DELETED) or self.has_lost(path, RENAMED)

    def children_of(self, path: Path) -> list[Disk]:
        """Return the disks that were created from this file, or from a file in this backup."""
        children = (disk for disk in self.disks.values() if not disk.may_be_unreadable)
        return [disk for disk in children if disk.parent and disk.parent.is_relative_to(path)]

    def named(self, words: Collection[str]) -> dict[str, Disk]:
        """Return the disks with these names or paths."""
        disks = self.disks.items()
        return {name: disk for name, disk in disks if name in words or str(disk.path) in words}

    def is_on_second_drive(self, path: Path) -> bool:
        return path.is_relative_to(self.root / DISK_DIRECTORIES[1])

    def is_absent(self, path: Path) -> bool:
        return self.is_unplugged and self.is_on_second_drive(path)

    async def give_up(self, disks: Iterable[Disk]) -> None:
        """Note which of these closed disks have depended on a file that was taken away."""
        for disk in disks if self.lost else ():
            disk.may_be_unreadable |= await self.read(disk.path) is None

    def lose_power(self) -> None:
        """Forget the unreported snapshots that are gone, or are a link to their image again."""
        for file in self.unreported:
            image = image_of(file)
            if not file.exists() or (image.exists() and file.samefile(image)):
                self.files.pop(file, None)
        self.unreported.clear()

    def follow_paths(self, view: View) -> None:
        """Note the disks that have got a new image. Their former one must stay as it is."""
        for name, disk in self.named(view.disks).items():
            path = Path(view.disks[name]["path"])
            if path != disk.path and disk.path.exists() and not disk.may_be_unreadable:
                self.files[disk.path] = disk.content
            disk.path = path

    async def read(self, path: Path) -> Content | None:
        folders = [self.root / folder for folder in (*DISK_DIRECTORIES, *DESTINATIONS)]
        try:
            return await content_of(open_image(path, read_only=True, parent_folders=folders))
        except StorageError:
            return None

    async def check_files(self, view: View) -> None:
        """Check that the known `files` still hold their data, and add the new snapshots."""
        for name, disk in self.named(view.disks).items():
            for snapshot, entry in view.snapshots(name).items():
                if entry["complete"]:
                    self.files.setdefault(snapshot_path(disk.path, snapshot), disk.content)
        for path, content in self.files.items():
            if (found := await self.read(path)) is not None:
                require_among(found, {content}, NOTHING_LOST, path)
            is_excused = self.is_absent(path) or self.has_lost(path)
            require(found is not None or is_excused, NOTHING_LOST, f"{path} cannot be read")


def image_of(file: Path) -> Path:
    """Return the image of which a file is a snapshot, or else the file itself."""
    return file.with_stem(file.stem.partition("@")[0])


def require_one_moment(found: Mapping[str, Content], moments: Moments) -> None:
    """Check what a node has read from the disks of a group. A disk was blank before it existed."""
    is_consistent = any(
        all(content in moment.get(name, {()}) for name, content in found.items())
        for moment in moments
    )
    last_writes = {name: max(content, default=0) >> 16 for name, content in found.items()}
    require(is_consistent, ONE_MOMENT, f"their last writes are {last_writes}")
