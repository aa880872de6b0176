"""Actions that add disks to a config, remove them, and accept replaced devices."""

import logging
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field

from ...config.edit import ConfigEdit, add_disk, add_lun, remove_disk
from ...config.fields import MAX_LUN
from ...config.load import config_error
from ...config.model import DiskConfig
from ...config.values import format_size
from ...disks.detached import recorded_images
from ...disks.identities import record_image
from ...disks.images import KnownDisks
from ...server.reload.change import Difference, Subject
from ...state.store import is_in_use
from ...storage.ceph.image import Login
from ...storage.images.source import FORMATS
from ...storage.schemes import is_volatile
from ..control import ControlError
from ..names import operating_system, rescan_command
from .action import SIZE, Action, Button, Disk, Force, FormField, Target, Text, requested_size
from .configs import disk_path, find_disk, no_such_disk, relative_path, require_disk, require_target
from .context import ActionContext, Outcome, change
from .luns import free_lun
from .new_disk import new_disk, new_image_path, require_creatable, unused_name, warn_of_known_name
from .web_images import usable_directory, usable_image

Lun = Annotated[
    int | None,
    Field(ge=0, le=MAX_LUN, description="LUN of the disk.  [default: the next free LUN]"),
]


def rescan_advice(initiators: Iterable[str]) -> str:
    """Tell the user how to rescan disks on these initiators' operating systems."""
    commands = {rescan_command(operating_system(name)) for name in initiators}
    known = " or ".join(f"`{command}`" for command in sorted(filter(None, commands)))
    return f"rescan the disks on each initiator{known and f' with {known}'}"


def _explain_rescan(outcome: Outcome, context: ActionContext) -> None:
    sessions = [session for one in outcome.changes for session in one["sessions"]]
    if sessions:
        context.explain(f"If the new disk does not appear, {rescan_advice(sessions)}.")


def _warn_if_protection_is_lost(image: Path, state_dir: Path, context: ActionContext) -> None:
    for one in recorded_images(state_dir):
        if one.was_read_only and os.path.realpath(one.path) == os.path.realpath(image):
            context.inform(
                logging.WARNING,
                f'{image}: disk "{one.name}" was read-only, but is attached as writable; to protect'
                " it, set read_only = true in the config",
            )


class CreateDisk(Action):
    """Create an empty disk called NAME, of the given SIZE, and map it to a target.

    The image file is created in the first of `disk_folders`, next to the other images, or else in
    the directory `disks`. If the server is not running, it creates the file when it starts.
    """

    command = "disk add"
    summary = "Create a new disk and map it to a target."
    button = Button("disks", "Create disk", "Create disk", "Create disk")

    action: Literal["create-disk"] = "create-disk"
    name: Annotated[Text, FormField("Name", "data")]
    size: Annotated[Text, SIZE, FormField("Size", "100 GiB")]
    target: Target = None
    lun: Lun = None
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

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            config, name = edit.config, self.name
            target = require_target(config, context.file, self.target)
            directory = Path(os.path.abspath(self.directory)) if self.directory else None
            image = new_image_path(config, context.file, name, FORMATS[self.format], directory)
            size = requested_size(self.size, context)
            lun = free_lun(config, context.file, target, name, self.lun, context.inform)
            path = relative_path(image, context.file)
            add_disk(edit.document, name, path, 512, size_bytes=size, kind=self.kind)
            add_lun(edit.document, target, lun, name)
            require_creatable(edit.draft()[1].disks[name], context.file)
            context.explain(f"A {self.kind} {format_size(size)} image will be created: {image}")
            result = f'Added disk "{name}" ({format_size(size)}) to target {target} as LUN {lun}.'
            outcome = context.apply(edit, result)
        _explain_rescan(outcome, context)
        return outcome.with_result(
            disk=name, path=str(image.absolute()), size_bytes=int(size), target=target, lun=lun
        )


class Attach(Action):
    """Map DISK to a target. DISK is an image file, a device, or a disk that is in the config.

    A running server starts serving the disk immediately.
    """

    command = "disk attach"
    summary = "Map an existing image or device to a target."
    button = Button("disks", "Attach image", "Attach an image", "Attach")

    action: Literal["attach"] = "attach"
    disk: Annotated[
        Text, Field(alias="image"), FormField("Image file", "data.vhdx", choices="images")
    ]
    target: Target = None
    lun: Lun = None
    size: Annotated[
        Text | None,
        SIZE,
        Field(description="Create the image with this size if it does not exist."),
        FormField("Size (only for a new image)", "20 GiB"),
    ] = None
    name: Annotated[
        Text | None,
        Field(description="Name of the new disk.  [default: derived from the file name]"),
    ] = None
    format: Annotated[
        Literal["raw", "vhd", "vhdx"] | None,
        Field(description="Image format.  [default: by extension (.vhd, .vhdx), otherwise raw]"),
    ] = None
    ignore_children: Annotated[
        bool,
        Field(
            description="Attach an image that has a checkpoint or another child, which the first"
            " write makes unusable."
        ),
    ] = False

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            config = edit.config
            target = require_target(config, context.file, self.target)
            disk = find_disk(config, self.disk)
            if disk is None:
                disk = self._add_image(context, edit)
            elif self.name or self.size or self.format:
                message = "is already in the config; --name, --size and --format are for new disks"
                raise config_error(context.file, ("disks", disk), message)
            lun = free_lun(config, context.file, target, disk, self.lun, context.inform)
            add_lun(edit.document, target, lun, disk)
            result = f'Attached disk "{disk}" to target {target} as LUN {lun}.'
            outcome = context.apply(edit, result)
        _explain_rescan(outcome, context)
        assert outcome.config is not None
        path = disk_path(outcome.config.disks[disk], context.file)
        return outcome.with_result(disk=disk, path=path, target=target, lun=lun)

    def _add_image(self, context: ActionContext, edit: ConfigEdit) -> str:
        """Add an image that is not in the config yet, and return the name of its disk."""
        image, name, config = Path(self.disk), self.name, edit.config
        if name in config.disks:
            message = "already exists; use a different --name"
            raise config_error(context.file, ("disks", name), message)
        known = KnownDisks(config.server.state_dir)
        rename = "detach it and attach it again with --name {}"
        name = name or unused_name(image, config.disks, known, rename, context.inform)
        new = new_disk(
            image,
            requested_size(self.size, context) if self.size else None,
            context.file,
            "--size",
            context.inform,
            format_name=self.format,
            parent_folders=config.server.parent_folders,
            login=Login(config.server.ceph_conf, config.server.ceph_user),
            ignore_children=self.ignore_children,
        )
        if self.name:
            warn_of_known_name(name, image, known, context.inform)
        _warn_if_protection_is_lost(image, config.server.state_dir, context)
        add_disk(edit.document, name, new.path, new.block_size, self.format, new.size_bytes)
        if self.ignore_children:
            edit.document["disks"][name]["ignore_children"] = True
        if new.size_bytes is not None:
            if is_in_use(config.server.state_dir):  # otherwise it is created at the next start
                require_creatable(edit.draft()[1].disks[name], context.file)
            context.explain(f"A {format_size(new.size_bytes)} image will be created: {image}")
        return name

    def for_web_ui(self, context: ActionContext) -> Self:
        config = context.load()
        if self.disk in config.disks:
            return self
        image = usable_image(config, context.file, self.disk)
        if not os.path.exists(image) and self.size is None:
            raise ControlError(f"{image}: no such file; to create it, enter a size")
        return self.model_copy(update={"disk": str(image)})


class Detach(Action):
    """Remove DISK, given by name or by image file, from the config and from all targets.

    A running server closes the image immediately. The file is kept: attach it again, or remove it
    with `disk delete-image`.
    """

    command = "disk detach"
    summary = "Remove a disk from the config and keep its image."
    button = Button("disk", "Detach", 'Detach disk "{disk}"', "Detach")

    action: Literal["detach"] = "detach"
    disk: Disk
    force: Force = False

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            name = require_disk(edit.config, context.file, self.disk)
            disk = edit.config.disks[name]
            explain_removal(name, disk, context)
            if not context.dry_run:
                record_image(name, disk, edit.config.server.state_dir)
            remove_disk(edit.document, name)
            result = f'Detached disk "{name}" ({disk.path}).'
            outcome = context.apply(edit, result, force=self.force)
        return outcome.with_result(disk=name, path=disk_path(disk, context.file))


def explain_removal(name: str, disk: DiskConfig, context: ActionContext) -> None:
    """Add to the preview what happens to the data of a disk that is removed from the config."""
    if is_volatile(disk.path):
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
                response.get("users", ()),
            )
            return Outcome(changes=(row,), harmful=tuple(response.get("harmful", ())), result=facts)
        return Outcome((f'Accepted {device} as the device of disk "{name}".',), result=facts)
