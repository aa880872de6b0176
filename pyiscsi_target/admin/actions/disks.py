"""Which disks a config has, and at which LUN."""

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field

from ...config.edit import ConfigEdit, add_disk, add_lun, remove_disk
from ...config.fields import MAX_LUN
from ...config.load import config_error
from ...config.values import format_size
from ...disks.identities import note_image
from ...disks.images import KnownDisks
from ...storage.ceph.image import Login
from ...storage.schemes import is_volatile
from ..control import ControlError
from .action import SIZE, Action, Button, Disk, Force, FormField, Target, Text, size_bytes
from .configs import find_disk, no_such_disk, require_target
from .context import ActionContext, Outcome
from .luns import free_lun
from .new_disk import new_disk, unused_name, warn_of_known_name
from .web_images import usable_image

LINUX = "Linux hosts that are connected look for changes with: iscsiadm -m session -R"


class Attach(Action):
    """Add DISK, an image file or a disk of the config, to a target.

    The config is changed, and the running server serves the disk at once.
    """

    command = "disk attach"
    summary = "Add a disk to a target."
    button = Button("server", "Attach a disk", "Attach a disk", "Attach it")

    action: Literal["attach"] = "attach"
    disk: Annotated[
        Text,
        Field(alias="image"),
        FormField("Image, or the name of a new one", "data.vhdx", choices="images"),
    ]
    target: Target = None
    lun: Annotated[
        int | None,
        Field(ge=0, le=MAX_LUN, description="LUN of the disk. Default: the next free one."),
    ] = None
    size: Annotated[
        Text | None,
        SIZE,
        Field(description="Create the image with this size if it is missing."),
        FormField("Size, for a new image", "20 GiB"),
    ] = None
    name: Annotated[
        Text | None,
        Field(description="Name of a new disk in the config. Default: made from the file name."),
    ] = None
    format: Annotated[
        Literal["raw", "vhd", "vhdx"] | None,
        Field(
            description="Format of the image. By default the file name decides: .vhd, .vhdx,"
            " otherwise raw."
        ),
    ] = None

    def run(self, site: ActionContext) -> Outcome:
        with site.edit() as edit:
            config = edit.config
            target = require_target(config, site.file, self.target)
            disk = find_disk(config, self.disk)
            if disk is None:
                disk = self._add_image(site, edit)
            elif self.name or self.size or self.format:
                message = "is in the config already; --name, --size and --format are for new disks"
                raise config_error(site.file, ("disks", disk), message)
            lun = free_lun(config, site.file, target, disk, self.lun, site.tell)
            add_lun(edit.document, target, lun, disk)
            outcome = site.apply(edit, f"disk {disk} is LUN {lun} of {target}")
        if any(change["sessions"] for change in outcome.changes):
            site.explain(LINUX)
        return outcome

    def _add_image(self, site: ActionContext, edit: ConfigEdit) -> str:
        """Add an image that the config does not have. Returns its name."""
        image, name, config = Path(self.disk), self.name, edit.config
        if name in config.disks:
            raise config_error(site.file, ("disks", name), "exists already; use another --name")
        known = KnownDisks(config.server.state_dir)
        rename = "detach it and attach it with --name {}"
        name = name or unused_name(image, config.disks, known, rename, site.tell)
        new = new_disk(
            image,
            size_bytes(self.size) if self.size else None,
            site.file,
            "--size",
            site.tell,
            format_name=self.format,
            parent_folders=config.server.parent_folders,
            login=Login(config.server.ceph_conf, config.server.ceph_user),
        )
        if self.name:
            warn_of_known_name(name, image, known, site.tell)
        if new.size_bytes is not None:
            site.explain(f"{image} is created, with {format_size(new.size_bytes)}.")
        add_disk(edit.document, name, new.path, new.block_size, self.format, new.size_bytes)
        return name

    def from_page(self, site: ActionContext) -> Self:
        config = site.load()
        if self.disk in config.disks:
            return self
        image = usable_image(config, site.file, self.disk)
        if not image.exists() and self.size is None:
            raise ControlError(f"{image}: no such file; to create it, enter its size")
        return self.model_copy(update={"disk": str(image)})


class Detach(Action):
    """Remove DISK, an image file or a disk of the config, from the config and all its targets.

    The running server closes the image at once. The file stays, and can be attached again.
    """

    command = "disk detach"
    summary = "Remove a disk from a config."
    button = Button("disk", "Detach", "Remove disk {disk} from the config", "Remove it")

    action: Literal["detach"] = "detach"
    disk: Disk
    force: Force = False

    def run(self, site: ActionContext) -> Outcome:
        with site.edit() as edit:
            name = find_disk(edit.config, self.disk)
            if name is None:
                raise no_such_disk(edit.config, site.file, self.disk)
            disk = edit.config.disks[name]
            if is_volatile(disk.path):
                site.explain("Its content is in memory, and will be lost.")
            elif disk.discard_on_exit:
                site.explain("What hosts have written since the server started will be lost.")
            else:
                site.explain(f"Its image is not deleted: {disk.path}")
            if not site.dry_run:
                note_image(name, disk, edit.config.server.state_dir)
            remove_disk(edit.document, name)
            return site.apply(edit, f"disk {name} ({disk.path}) is removed", force=self.force)
