"""`disk snapshot`: creates a snapshot of one or more disks."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from ....config.model import Config
from ....disks.backends.file_checks import require_created
from ....storage.formats import ImageFormat
from ....storage.images.snapshots import (
    supports_differencing,
)
from ....storage.snapshot_names import snapshot_path
from ...control import Json
from ...control.requests import MAX_DESCRIPTION_LENGTH, describe_disks
from ...control.responses import SnapshotResponse
from ...handlers.snapshot_request import ChangedDisks
from ..action import Button, FormField, Text
from ..context import ActionContext, Outcome, change
from ..disks.snapshot_selection import (
    require_snapshot_name,
)
from ..result_lines import Advice
from .action import SnapshotAction
from .delete import deletion_command, explaining_partial_snapshot


class TakeSnapshot(SnapshotAction):
    """Create a snapshot called SNAPSHOT of each DISK, all at the same point in time.

    Without DISK or --target, it covers all writable image files in the config. The snapshot also
    records each disk's persistent reservations.

    VHD and VHDX snapshots are instant: DISK becomes a differencing image of its snapshot. Raw
    images are copied, which takes no space on file systems that support reflinks.

    An image that is the parent of other images (create --parent) is rejected, because they would
    become unusable.
    """

    command = "disk snapshot"
    summary = "Create a snapshot of one or more disks."
    button = Button("image", "Create snapshot", 'Create a snapshot of "{disk}"', "Create snapshot")
    result = 'Created snapshot "{snapshot}" of {disks}'

    action: Literal["snapshot"] = "snapshot"
    snapshot: Annotated[Text, FormField("Snapshot name", choices="new snapshot")]
    description: Annotated[
        Annotated[Text, Field(max_length=MAX_DESCRIPTION_LENGTH)] | None,
        Field(description="A note to store with the snapshot."),
        FormField("Description"),
    ] = None

    def _ask(
        self, context: ActionContext, config: Config, disks: list[str], **options: object
    ) -> SnapshotResponse:
        if self.description:
            options["description"] = self.description
        with explaining_partial_snapshot(self, context, config, disks):
            return super()._ask(context, config, disks, **options)

    def check(self, context: ActionContext, config: Config, images: Mapping[str, Path]) -> None:
        require_snapshot_name(self.snapshot, config)
        for disk, image in images.items():
            require_created(image, disk, config)

    def outcome(self, response: SnapshotResponse, images: Mapping[str, Path]) -> Outcome:
        outcome = super().outcome(response, images)
        children = [image for image in images.values() if supports_differencing(image)]
        if not children:
            return outcome
        file = snapshot_path(children[0], self.snapshot).name
        need = f"The disk now needs {file}"
        if len(images) > 1:
            need = f"Each VHD or VHDX disk now needs its snapshot's file, such as {file}"
        advice = Advice(f"{need}, so remove that only with `disk delete-snapshot`.")
        return Outcome((*outcome.lines, advice))

    def after_ctrl_c(
        self, context: ActionContext, images: Mapping[str, Path], changed: ChangedDisks
    ) -> str | None:
        taken = [disk for disk in changed.begun if self._find(images[disk])]
        if not taken:
            return None
        if len(taken) == len(images):
            return f'snapshot "{self.snapshot}" has already been created'
        return (
            f'snapshot "{self.snapshot}" was created only for {describe_disks(taken)}. Delete it'
            f" before you try again: {deletion_command(context, self.snapshot, taken)}"
        )

    def preview(self, disk: str, config: Config, taken: str, response: SnapshotResponse) -> Json:
        is_raw = config.disks[disk].image_format is ImageFormat.RAW
        pause = "will be paused while the file is copied, unless its file system supports reflinks"
        sessions = [f"{user} {pause}" for user in response.users[disk]] if is_raw else []
        return change("added", self._subject(disk), sessions=sessions)
