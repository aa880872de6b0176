"""Runs actions on image files that are given without a config."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ...config.model import Config, DiskConfig
from ...disks.file_checks import require_resizable
from ...storage.base import StorageError, StorageFault
from ...storage.file.locks import Locks
from ...storage.images.snapshot_changes import DELETE, RESTORE, TAKE, change_snapshots
from ...storage.images.snapshots import existing_snapshot, snapshot_size, supports_differencing
from ...storage.open import open_image
from ..control import Json
from .context import ActionContext

_CHANGES = {"snapshot": TAKE, "restore": RESTORE, "delete-snapshot": DELETE}


@dataclass(frozen=True, slots=True)
class ImageFiles(ActionContext):
    """Presents the files in `names` as the disks of a config whose server is not running."""

    names: Sequence[str] = ()

    def load(self) -> Config:
        files = {name: str(Path(name).absolute()) for name in self.names}
        disks = {name: DiskConfig.model_construct(path=file) for name, file in files.items()}
        return Config().model_copy(update={"disks": disks})

    def ask(
        self, config: Config, request: str, *, opens: Sequence[str] = (), **arguments: object
    ) -> Json:
        """Handle a resize or snapshot request directly on the files."""
        dry_run, images = bool(arguments.get("dry_run")), [Path(name) for name in opens]
        if request == "resize":
            if not images[0].exists():
                message = f"{images[0]}: no such file; to resize a disk by name, add --config"
                raise StorageError(StorageFault.MISSING, message)
            return asyncio.run(self._resize(images[0], int(str(arguments["size_bytes"])), dry_run))
        change, name = _CHANGES[request], str(arguments["snapshot"])
        images = [image.resolve() for image in images]  # snapshots are next to a link's target
        for image in images if change is DELETE else ():  # check that the parents are allowed
            open_image(image, read_only=True, parent_folders=self.parent_folders).close_blocking()
        if not dry_run:
            change_snapshots(change, images, name)
            return {}
        with Locks() as locks:  # fail like the real run if an image is in use
            for image in images:
                locks.lock(image, shared=change is TAKE and not supports_differencing(image))
        for image in images:
            change.check(image, name)
        restored = zip(opens, images, strict=True) if change is RESTORE else ()
        sizes = {disk: self._restored_sizes(image, name) for disk, image in restored}
        return {"users": dict.fromkeys(opens, ()), "harmful": (), "sizes": sizes}

    def _restored_sizes(self, image: Path, snapshot: str) -> Json:
        before_bytes = 0
        with suppress(StorageError):  # a damaged image can be restored too
            store = open_image(image, read_only=True, parent_folders=self.parent_folders)
            store.close_blocking()
            before_bytes = store.size_bytes
        size_bytes = snapshot_size(image, existing_snapshot(image, snapshot))
        return {"before_bytes": before_bytes, "size_bytes": size_bytes}

    async def _resize(self, image: Path, size_bytes: int, dry_run: bool) -> Json:
        folders = self.parent_folders
        async with open_image(image, read_only=dry_run, parent_folders=folders) as disk:
            block_bytes, before_bytes = disk.capabilities.logical_block_bytes, disk.size_bytes
            if size_bytes % block_bytes:
                message = f"the size must be a multiple of {block_bytes} bytes, not {size_bytes}"
                raise StorageError(StorageFault.INVALID, f"{image}: {message}")
            if dry_run:
                await require_resizable(image, disk, size_bytes)
            elif size_bytes != before_bytes:
                await disk.resize(size_bytes)
        return {"before_bytes": before_bytes, "initiators": ()}
