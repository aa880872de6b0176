"""Actions that map a configured disk to a target, and unmap it."""

import logging
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from ....config.editing.edit import ConfigEdit, add_lun, remove_luns
from ....config.load import config_error
from ....config.model import Config
from ....config.pipe import base_dir_of
from ....config.tables.fields import MAX_LUN
from ....storage.schemes import image_path
from ....util.errors import ErrorKind, UsageError
from ...control import OR_FORCE, ControlError
from ...control.applied_config import running_config
from ...control.names import operating_system, rescan_command
from ...control.schema import DiskReport
from ..action import Action, Button, Disk, Force, FormField, Target
from ..applying import apply_edit
from ..configs import listed, require_disk, require_target
from ..context import ActionContext, Outcome
from ..inventory import current_status, disk_users
from .luns import free_lun
from .snapshot_selection import warn_if_job_skips

Lun = Annotated[
    int | None,
    Field(
        ge=0,
        le=MAX_LUN,
        description="LUN of the disk.  [default: its previous or the lowest free LUN]",
    ),
    FormField("LUN", "Automatic"),
]
OptionalTarget = Annotated[Target, FormField("Target", choices="optional targets")]
NoTarget = Annotated[
    bool, Field(description="Do not map the disk to a target yet; see `disk map`.")
]
IgnoreReservations = Annotated[
    bool, Field(description="Ignore the reservation of an unused RAM or discard_on_exit disk.")
]


def chosen_target(
    config: Config, file: Path, target: str | None, lun: int | None, *, no_target: bool
) -> str | None:
    """Return the target for a new disk, or None if it stays unmapped. Raises ExpectedError."""
    if not no_target:
        return require_target(config, file, target)
    if target is not None or lun is not None:
        error = UsageError("--no-target cannot be combined with --target or --lun")
        raise error.about("target", "must be chosen for a disk that gets a LUN")
    return None


def describe_mapping(target: str | None, lun: int | None) -> str:
    return "without a target" if target is None else f"to target {target} as LUN {lun}"


def rescan_advice(initiators: Iterable[str]) -> str:
    """Return advice on how to rescan disks on these initiators' operating systems."""
    commands = {rescan_command(operating_system(name)) for name in initiators}
    known = " or ".join(f"`{command}`" for command in sorted(filter(None, commands)))
    return f"rescan the disks on each initiator{known and f' with {known}'}"


def explain_rescan(outcome: Outcome, context: ActionContext) -> None:
    """Add to the preview how the affected initiators can detect a new LUN."""
    sessions = [
        session for target_change in outcome.changes for session in target_change["sessions"]
    ]
    if sessions:
        context.explain(f"If the new disk does not appear, {rescan_advice(sessions)}.")


def add_mapping(context: ActionContext, edit: ConfigEdit, target: str, lun: int, disk: str) -> None:
    """Add a LUN, and warn if the target's snapshot jobs will skip its disk. Raises ConfigError."""
    add_lun(edit.document, target, lun, disk)
    for name, job in edit.config.snapshot_jobs.items():
        if job.target == target and disk in (config := edit.draft()[1]).disks_of_job(job):
            image = image_path(config.disks[disk].path, base_dir_of(context.file))
            warn_if_job_skips(name, disk, image and image.resolve(), context)


def map_disk(
    context: ActionContext,
    edit: ConfigEdit,
    target: str,
    disk: str,
    wanted: int | None,
    *,
    is_new: bool = False,
) -> int:
    """Add the disk to the target's LUN map, and return its LUN. Raises ConfigError."""
    lun = free_lun(edit.config, context.file, target, disk, wanted, context.inform, is_new=is_new)
    add_mapping(context, edit, target, lun, disk)
    rules = edit.config.targets[target].initiators
    masked = [
        str(rule) for rule in rules if rule.luns is not None and disk not in rule.luns.values()
    ]
    if masked:
        context.inform(
            logging.WARNING,
            f"These initiators have their own `luns` in the config, so they do not see disk"
            f' "{disk}": {listed(masked)}',
        )
    return lun


def _report_targets(context: ActionContext, config: Config, disk: str, new: str) -> None:
    """Say where the disk already is. That is no error, because each node may have a target."""
    for name, target in config.targets.items():
        if name != new and disk in target.disks:
            sessions = [found for found in context.sessions(config) if found["target"] == name]
            text = f'Disk "{disk}" is also on target {name}'
            if users := sorted(disk_users(config, sessions).get(disk, ())):
                context.inform(logging.WARNING, f"{text}, where it is in use by {listed(users)}.")
            else:
                context.inform(logging.INFO, f"{text}.")


class MapDisk(Action):
    """Map DISK, given by name or by image file, to a target. It must be in the config already.

    A disk can be mapped to several targets, on which it has the same serial number, WWN and
    reservations.
    """

    command = "disk map"
    summary = "Map a disk to a target."
    button = Button("mappable disk", "Map to target", 'Map disk "{disk}" to a target', "Map")
    locks_disks = False

    action: Literal["map"] = "map"
    disk: Annotated[Disk, FormField("Disk", choices="unmapped disks")]
    target: Annotated[Target, FormField("Target", choices="other targets")] = None
    lun: Lun = None

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            disk = require_disk(edit.config, context.file, self.disk)
            target = require_target(edit.config, context.file, self.target)
            lun = map_disk(context, edit, target, disk, self.lun)
            _report_targets(context, edit.config, disk, target)
            outcome = apply_edit(
                context, edit, f'Mapped disk "{disk}" to target {target} as LUN {lun}.'
            )
        explain_rescan(outcome, context)
        return outcome.with_result(disk=disk, target=target, lun=lun)


class UnmapDisk(Action):
    """Remove DISK, given by name or by image file, from a target, but keep it in the config.

    All initiators of the target lose the disk, including those with their own LUN maps. The disk
    keeps its data, serial number, WWN and reservations. If initiators are connected, --force is
    required.
    """

    command = "disk unmap"
    summary = "Remove a disk from a target and keep it in the config."
    button = Button("lun", "Unmap", 'Unmap disk "{disk}" from {target}', "Unmap", destructive=True)
    locks_disks = False

    action: Literal["unmap"] = "unmap"
    disk: Disk
    target: Annotated[
        Target, Field(description="The target. Optional if the disk is mapped to only one.")
    ] = None
    force: Force = False
    ignore_reservations: IgnoreReservations = False

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            config, disk = edit.config, require_disk(edit.config, context.file, self.disk)
            mapped = [
                name
                for name, target_config in config.targets.items()
                if disk in target_config.disks
            ]
            wanted = self.target or (mapped[0] if len(mapped) == 1 else None)
            target = require_target(config, context.file, wanted) if wanted or mapped else None
            if target is None or target not in mapped:
                message = f"is not mapped to {target or 'a target'}"
                raise config_error(context.file, ("disks", disk), message, ErrorKind.NOT_FOUND)
            ignored = ignored_reservations(context, config, [disk], self.ignore_reservations)
            uses = uses_of(config, target, [disk], ignored)
            harmful = require_unused(context, uses, force=self.force)
            remove_luns(edit.document, target, disk)
            context.explain(f'Disk "{disk}" will keep its data, identity and reservations.')
            result = f'Unmapped disk "{disk}" from target {target}.'
            outcome = apply_edit(context, edit, result, force=self.force)
        outcome = replace(outcome, harmful=(*harmful, *outcome.harmful))
        return outcome.with_result(disk=disk, target=target)


def ignored_reservations(
    context: ActionContext, config: Config, disks: Collection[str], with_volatile: bool
) -> tuple[str, ...]:
    """Return the disks that are reserved but have no sessions, and warn about each of them.

    A volatile disk loses its data when it is closed, so it is returned only `with_volatile`.
    """
    if (status := current_status(config)) is None:
        return ()
    users = disk_users(config, status["sessions"])
    reserved = (disk_status["name"] for disk_status in status["disks"] if _is_reserved(disk_status))
    unused = tuple(disk for disk in reserved if disk in disks and disk not in users)
    if unused and not with_volatile:
        served = running_config(context.file, config.server.state_dir, config).disks
        unused = tuple(disk for disk in unused if disk in served and not served[disk].is_volatile)
    for disk in unused:
        text = f'Disk "{disk}" is reserved, but no initiator is connected to it.'
        context.inform(logging.WARNING, f"{text} The reservation stays with the disk.")
    return unused


def _is_reserved(report: DiskReport) -> bool:
    return bool(report["reservations"]["type"] or report["reservations"]["reserved_by"])


def uses_of(
    config: Config, target: str, disks: Collection[str], ignored: Collection[str]
) -> Iterator[str]:
    """Yield a message for each of these disks that is reserved, or in use through the target.

    The reservations of the `ignored` disks do not count.
    """
    if (status := current_status(config)) is None:
        return
    users = disk_users(
        config, (session for session in status["sessions"] if session["target"] == target)
    )
    for report in status["disks"]:
        if (disk := report["name"]) not in disks:
            continue
        if disk in users:
            yield f'disk "{disk}" is in use by {listed(sorted(users[disk]))}; log out first'
        elif _is_reserved(report) and disk not in ignored:
            yield f'disk "{disk}" is reserved; release it first'


def require_unused(context: ActionContext, uses: Iterable[str], *, force: bool) -> tuple[str, ...]:
    """Raise ControlError with the first message in `uses`, if any, unless `force` is set.

    A dry run returns the messages instead.
    """
    harmful = () if force else tuple(use + OR_FORCE for use in uses)
    if harmful and not context.dry_run:
        raise ControlError(harmful[0]).of_kind(ErrorKind.IN_USE)
    return harmful
