"""`disk delete-snapshot`: deletes a snapshot of one or more disks."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from ....config.model import Config
from ....disks.dependents.config_detection import disks_by_file
from ....disks.stored.restore_marker import has_marker
from ....server.reload.change import Fact
from ....util.errors import ErrorKind, ExpectedError
from ...control import Json
from ...control.command_line import command_line
from ...control.messages import on_progress
from ...control.requests import describe_disks
from ...control.responses import SnapshotResponse
from ...handlers.snapshot_request import ChangedDisks
from ..action import Button
from ..context import ActionContext, Outcome, change
from ..disks.image_files import ImageFiles
from ..disks.snapshot_selection import images_with_snapshots, warn_of_detached_disks
from .action import SnapshotAction


class DeleteSnapshot(SnapshotAction):
    """Delete SNAPSHOT of each DISK. The disks and their other snapshots are not affected.

    A VHD or VHDX snapshot is merged with the image that depends on it, while the disk stays online.
    If the command is interrupted, the snapshot can no longer be restored; run it again.
    You can omit DISK if only the disks of one target have the snapshot.
    """

    command = "disk delete-snapshot"
    summary = "Delete a snapshot of one or more disks."
    button = Button(
        "image",
        "Delete snapshot",
        'Delete a snapshot of "{disk}"',
        "Delete snapshot",
        destructive=True,
    )
    result = 'Deleted snapshot "{snapshot}" of {disks}'
    cancellable = True

    action: Literal["delete-snapshot"] = "delete-snapshot"

    def run(self, context: ActionContext) -> Outcome:
        if context.dry_run:
            return super().run(context)
        with context.progress("merging") as progress, on_progress.set(progress):
            return super().run(context)

    def check(self, context: ActionContext, config: Config, images: Mapping[str, Path]) -> None:
        """Keep the snapshots of a half-restored image, because only they can repair its group."""
        files = {image.resolve() for image in images.values()}
        for other in context.dependents(config).other_configs_with(*files):
            for file, disk in disks_by_file(other).items():
                if file in files and has_marker(other.server.state_dir, disk):
                    message = f"its restore is incomplete; first finish that in {other.source.file}"
                    raise ExpectedError(f"{file}: {message}")
        if not isinstance(context, ImageFiles):  # afterwards, the snapshots' set ID is unknown
            advice = "It keeps the snapshot. To delete it there too, attach the disk."
            warn_of_detached_disks(self.snapshot, [*images], config, context, advice)

    def _ask(
        self, context: ActionContext, config: Config, disks: list[str], **options: object
    ) -> SnapshotResponse:
        # The web UI's previews have a deadline, so skip the slow estimate of the space.
        if context.from_web_ui:
            options["skips_estimate"] = True
        with explaining_partial_snapshot(self, context, config, disks):
            return super()._ask(context, config, disks, **options)

    def remaining(self, images: dict[str, Path]) -> dict[str, Path]:
        found = {
            disk: snapshot for disk, image in images.items() if (snapshot := self._find(image))
        }
        is_interrupted = not all(snapshot.is_intact for snapshot in found.values())
        return {disk: images[disk] for disk in found} if is_interrupted else images

    def after_ctrl_c(
        self, context: ActionContext, images: Mapping[str, Path], changed: ChangedDisks
    ) -> str:
        left = [disk for disk, image in images.items() if self._find(image)]
        if not left:
            return f'snapshot "{self.snapshot}" has already been deleted'
        return (
            f'snapshot "{self.snapshot}" is not completely deleted from {describe_disks(left)}. To'
            f" finish, run: {deletion_command(context, self.snapshot, left)}"
        )

    def preview(self, disk: str, config: Config, taken: str, response: SnapshotResponse) -> Json:
        age = Fact(f"created {taken}", f"It was created on {taken}")
        effect = "the disk and its other snapshots will not be affected"
        return change("removed", self._subject(disk), [age, effect])


@contextmanager
def explaining_partial_snapshot(
    action: SnapshotAction, context: ActionContext, config: Config, disks: Sequence[str]
) -> Iterator[None]:
    """Name the way out if a failed command has left the snapshot on only some of its disks."""
    try:
        yield
    except ExpectedError as error:
        if error.kind in (ErrorKind.EXISTS, ErrorKind.NOT_FOUND):
            images = images_with_snapshots(config, context.file, disks)
            found = [disk for disk, image in images.items() if action._find(image)]
            if 0 < len(found) < len(disks):
                text = f'Snapshot "{action.snapshot}" exists only for {describe_disks(found)}.'
                command = deletion_command(context, action.snapshot, found)
                context.inform(logging.WARNING, f"{text} To delete it, run: {command}")
        raise


def deletion_command(context: ActionContext, snapshot: str, disks: Sequence[str]) -> str:
    """Return the command line that deletes a snapshot of these disks."""
    deletion = DeleteSnapshot.model_construct(snapshot=snapshot, disks=tuple(disks))
    if isinstance(context, ImageFiles):
        return command_line(*deletion.command.split(), snapshot, *disks)
    return deletion.command_line(context.file)
