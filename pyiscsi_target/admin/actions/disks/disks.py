"""Actions that create, describe and detach disks, and accept replaced devices."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field

from ....config.editing.edit import add_disk, remove_disk
from ....config.model import Config, DiskConfig
from ....config.values import format_size
from ....disks.identity.identities import record_image
from ....server.reload.change import Difference, Subject
from ....state.store import is_in_use
from ....storage.base import ImageKind
from ....storage.create import NewImage
from ....storage.formats import FORMATS
from ....storage.schemes import is_volatile
from ...hosting.grants.plan import image_needs
from ..action import SIZE, Action, Button, Description, Disk, Force, FormField, Text, requested_size
from ..applying import apply_edit
from ..configs import disk_path, no_such_disk, relative_path, require_disk
from ..context import ActionContext, Outcome, change
from ..locks import Lock, disk_lock
from .mappings import (
    IgnoreReservations,
    Lun,
    NoTarget,
    OptionalTarget,
    chosen_target,
    describe_mapping,
    explain_rescan,
    ignored_reservations,
    map_disk,
)
from .new_disk import (
    expecting_empty_disk,
    keys_for_kind,
    new_image_path,
    require_creatable,
    take_name,
    warn_of_reserve,
)
from .web_images import usable_directory


class CreateDisk(Action):
    """Create an empty disk called NAME, of the given SIZE, and map it to a target.

    The image file is created in the first of `disk_folders`, next to the other images, or else in
    the directory `disks`. If the server is not running, it creates the file when it starts.
    """

    command = "disk add"
    summary = "Create a new disk and map it to a target."
    button = Button("disks", "Create disk", "Create disk", "Create disk")

    action: Literal["create-disk"] = "create-disk"
    name: Annotated[Text, FormField("Name", "data", choices="new disk")]
    size: Annotated[Text, SIZE, FormField("Size", "100 GiB")]
    target: OptionalTarget = None
    lun: Lun = None
    no_target: NoTarget = False
    kind: Annotated[
        Literal["dynamic", "fixed"],
        Field(
            description="A dynamic image grows as it is written; a fixed image allocates all of its"
            " space immediately.  [default: dynamic]"
        ),
        FormField("Provisioning"),
    ] = "dynamic"
    format: Annotated[
        Literal["vhdx", "vhd", "raw"], Field(description="Image format.  [default: vhdx]")
    ] = "vhdx"
    directory: Annotated[
        Text | None,
        Field(description="Create the image file in this directory instead."),
        FormField("Directory", choices="directories"),
    ] = None

    def for_web_ui(self, context: ActionContext) -> Self:
        if self.directory is None:
            return self
        directory = usable_directory(context.load(), context.file, self.directory)
        return self.model_copy(update={"directory": str(directory)})

    def locks(self, config: Config) -> list[Lock]:
        return [disk_lock(config, self.name)]

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            config, name = edit.config, self.name
            target = chosen_target(
                config, context.file, self.target, self.lun, no_target=self.no_target
            )
            directory = Path(os.path.abspath(self.directory)) if self.directory else None
            image = new_image_path(config, context.file, name, FORMATS[self.format], directory)
            size = requested_size(self.size, context)
            path = relative_path(image, context.file)
            keys = keys_for_kind(self.kind, FORMATS[self.format])
            add_disk(
                edit.document, name, path, 512, size_bytes=size, kind=self.kind, other_keys=keys
            )
            lun = (
                None
                if target is None
                else map_disk(context, edit, target, name, self.lun, is_new=True)
            )
            named = image_needs(image) if directory else {}
            require_creatable(context, edit, name, named)
            if self.kind == "fixed":
                fixed = NewImage(FORMATS[self.format], ImageKind.FIXED, size)
                warn_of_reserve(context, config, image, fixed.fixed_bytes)
            context.explain(f"A {self.kind} {format_size(size)} image will be created: {image}")
            result = f'Added disk "{name}" ({format_size(size)}) {describe_mapping(target, lun)}.'
            if is_in_use(config.server.state_dir):
                result += f" Its image is {image}."
            else:
                result += f" The server will create {image} when it starts."
            take_name(context, config, name)
            with expecting_empty_disk(context, config, name):
                outcome = apply_edit(context, edit, result, named=named)
        explain_rescan(outcome, context)
        return outcome.with_result(
            disk=name, path=str(image.absolute()), size_bytes=int(size), target=target, lun=lun
        )


class DescribeDisk(Action):
    """Set the DESCRIPTION of DISK, a note for administrators. An empty one removes it."""

    command = "disk describe"
    summary = "Set the description of a disk."
    button = Button("disk", "Edit description", 'Edit the description of "{disk}"', "Apply")
    locks_disks = False

    action: Literal["describe"] = "describe"
    disk: Disk
    description: Annotated[Description, FormField("Description", choices="description")]

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            name = require_disk(edit.config, context.file, self.disk)
            table = edit.document["disks"][name]
            if self.description:
                table["description"] = self.description
            else:
                table.pop("description", None)
            outcome = apply_edit(context, edit, f'Changed the description of disk "{name}".')
        return outcome.with_result(disk=name)


class Detach(Action):
    """Remove DISK, given by name or by image file, from the config and from all targets.

    A running server closes the image immediately. The file is kept: attach it again, or remove it
    with `disk delete-image`.
    """

    command = "disk detach"
    summary = "Remove a disk from the config and keep its image."
    button = Button("disk", "Detach", 'Detach disk "{disk}"', "Detach", destructive=True)

    action: Literal["detach"] = "detach"
    disk: Disk
    force: Force = False
    ignore_reservations: IgnoreReservations = False

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            name = require_disk(edit.config, context.file, self.disk)
            disk = edit.config.disks[name]
            ignored = ignored_reservations(context, edit.config, [name], self.ignore_reservations)
            context = replace(context, ignored_reservations=() if self.force else ignored)
            explain_removal(name, disk, context)
            if not context.dry_run:
                record_image(name, disk, edit.config.server.state_dir, edit.config.targets_of(name))
            remove_disk(edit.document, name)
            result = f'Detached disk "{name}" ({disk.path}).'
            outcome = apply_edit(context, edit, result, force=self.force)
        return outcome.with_result(disk=name, path=disk_path(disk, context.file))


def explain_removal(name: str, disk: DiskConfig, context: ActionContext) -> None:
    """Add to the preview what happens to the data of a disk that is removed from the config."""
    if disk.cdrom:
        context.explain(f'Disk "{name}" is a DVD drive, so no file will be deleted.')
    elif is_volatile(disk.path):
        context.explain(f'Disk "{name}" is a RAM disk, so its data will be lost.')
    elif disk.discard_on_exit:
        context.explain(f'Data written to disk "{name}" since the server started will be lost.')
    else:
        context.explain(f'The image of disk "{name}" will not be deleted: {disk.path}')


class AcceptDevice(Action):
    """Serve DISK from the block device that is now at its path.

    A name such as /dev/sdb can refer to a different device after a reboot. The server therefore
    records each device's serial number, and serves a replacement only after you accept it.
    Initiators see the replacement as the same disk, so copy the data to it first.
    """

    command = "disk accept-device"
    summary = "Accept a replacement for a disk's block device."
    button = Button(
        "remedy",
        "Accept the device",
        'Accept the device of disk "{disk}"',
        "Accept",
        destructive=True,
    )

    action: Literal["accept-device"] = "accept-device"
    disk: Disk
    force: Annotated[
        bool,
        Field(
            description="Proceed even if initiators are connected, or the device is recorded as"
            " another disk's."
        ),
    ] = False

    def run(self, context: ActionContext) -> Outcome:
        config, name = context.load(), self.disk
        if name not in config.disks:
            raise no_such_disk(config, context.file, name)
        options = {"disk": name, "force": self.force, "dry_run": context.dry_run}
        response = context.ask(config, "accept_device", opens=[name], **options)
        device = response["device"]
        facts = {"disk": name, "device": device}
        if context.dry_run:
            row = change(
                "changed",
                Subject("disk", name),
                [Difference("device", after=device)],
                response["users"],
            )
            return Outcome(changes=(row,), harmful=tuple(response["harmful"]), result=facts)
        return Outcome((f'Accepted {device} as the device of disk "{name}".',), result=facts)
