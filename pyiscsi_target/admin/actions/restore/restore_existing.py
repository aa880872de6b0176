"""Plans and previews the restore of a disk that is in the config.

Only `restore_writing` changes the disk. All functions block, and raise ExpectedError.
"""

import logging
import os
from contextlib import suppress
from dataclasses import replace

from ....backup.destination import (
    Image,
)
from ....backup.restore.salvage import Content, Inspector
from ....backup.verification import problems_of
from ....config.pipe import base_dir_of
from ....config.values import format_size
from ....disks.identity.document import IdentityRecord, load_records
from ....server.reload.change import Detail, Difference, Predicate
from ....state.store import StateReader, require_state_dir
from ....storage.dirty_bitmap import BLOCK_BYTES
from ....storage.formats import ImageFormat
from ....storage.schemes import image_path
from ....util.errors import ExpectedError, UsageError
from ....util.remedy import Remedy
from ...control import ControlError, NotRunning, ask
from ...control.responses import RestoreDiskResponse
from ...jobs.backup_report import current_seeds
from ..context import Outcome, change
from .identity_match import LOST_STATE, Adoption
from .other_copies import other_copies, warn_of_related_disks
from .recovery_sources import newer_data
from .restore_writing import RestoredDisk, RestorePlan, Way, send_copy, write
from .standalone_image import require_room


def restore_existing(disk: RestoredDisk, copies: list[Image], *, damaged: bool) -> Outcome:
    """Overwrite a disk with the first of `copies` that is intact, or preview that in a dry run."""
    context, newest = disk.context, copies[0]
    # Read the seed first, because opening the disk may generate one.
    seed = current_seeds(disk.config)[disk.name]
    way = _choose_way(disk, newest)
    unread = disk.plan(way, newest)
    if unread.adoption is Adoption.NEVER_SERVED:
        require_state_dir(disk.config.server.state_dir, base_dir_of(context.file))
        seed = newest.seed  # any older copy that is used instead must have the same seed
    if context.dry_run and context.from_web_ui:
        return _preview_unread(disk, unread, seed)
    disk.match(newest).require_accepted(seed)  # fail before reading for hours
    # This early check is silent, because the check after the verification repeats its warnings.
    quiet = replace(context, inform=lambda level, text: None)
    early_state = _check(replace(disk, context=quiet), way, newest)

    content = _choose(disk, copies, damaged=damaged)
    copy = content.image
    disk.match(copy).require_accepted(seed)
    plan = disk.plan(way, copy)
    _explain_identity(disk, plan, seed)
    _explain(disk, plan, early_state)
    if way is Way.OVERWRITE:
        _require_space(disk, content, early_state)

    state = _check(disk, way, copy)  # an initiator may have connected meanwhile
    if context.dry_run:
        outcome = _preview(disk, plan, state)
    else:
        write(disk, plan, content, state)
        outcome = Outcome((f'Restored disk "{disk.name}" from {copy.backup.path}.',))
    errors = tuple(f"{copy.backup.path}: {problem}" for problem in content.problems)
    return replace(outcome, errors=errors).with_result(
        disk=disk.name, backup=str(copy.backup.path), size_bytes=copy.entry.size_bytes
    )


def _choose_way(disk: RestoredDisk, copy: Image) -> Way:
    settings = disk.config.disks[disk.name]
    file = image_path(settings.path, base_dir_of(disk.context.file))
    if not (file is None or os.path.lexists(file) or file.is_relative_to("/dev")):
        return Way.RECREATE
    if disk.is_served_from_elsewhere():
        remedy = Remedy("Reload the config", "reload", config=str(disk.context.file))
        message = f'the server does not use the new path of disk "{disk.name}" yet'
        raise ControlError(f"{message}; run: {remedy}").with_remedy(remedy)
    if settings.image_format is ImageFormat.RAW or settings.read_only or settings.is_volatile:
        return Way.OVERWRITE
    if disk.examine(copy, file_is_missing=True).has_lost_parent:
        return Way.REPLACE
    return Way.OVERWRITE


def _check(disk: RestoredDisk, way: Way, copy: Image) -> RestoreDiskResponse:
    """Raise ExpectedError if the copy cannot be restored now. Returns the state of the disk."""
    block_size, entry = disk.config.disks[disk.name].block_size, copy.entry
    if entry.block_size not in (None, block_size) or entry.size_bytes % block_size:
        message = f'disk "{disk.name}" had another block_size in {copy.backup.path}'
        raise UsageError(f"{message}; change the config first")
    state = disk.examine(copy) if way is Way.OVERWRITE else _check_new_image(disk, copy)
    if state.harmful and not disk.context.dry_run:
        raise ControlError(state.harmful)
    return state


def _check_new_image(disk: RestoredDisk, copy: Image) -> RestoreDiskResponse:
    require_room(disk.context, disk.config, disk.name, copy, disk.file)
    state_dir = disk.config.server.state_dir
    state = RestoreDiskResponse(users=[], harmful=None, size_bytes=0, is_open=False)
    with suppress(NotRunning):
        request = disk.request(copy, dry_run=True, file_is_missing=True)
        state = RestoreDiskResponse.model_validate(ask(state_dir, "restore_disk", **request))
    record = load_records(StateReader(state_dir)).get(disk.name, IdentityRecord())
    state.size_bytes = max(state.size_bytes, record.size_bytes or 0)
    return state


def _require_space(disk: RestoredDisk, chosen: Content, state: RestoreDiskResponse) -> None:
    """Raise ExpectedError if the disk's drive lacks the space for restoring the copy.

    Unless the whole copy fits, the server compares it with the disk to find the space needed.
    """
    entry = chosen.image.entry
    blocks = entry.records if entry.whole_digest is None else entry.size_bytes // BLOCK_BYTES
    if state.spare_blocks is not None and blocks > state.spare_blocks:
        with (
            disk.context.progress("comparing") as progress,
            disk.transfer(chosen.image, estimate=True) as (_, incoming),
        ):
            send_copy(incoming, chosen, progress)


def _choose(disk: RestoredDisk, images: list[Image], *, damaged: bool) -> Content:
    """Return the first intact copy. With `damaged`, fall back on the first that has any data."""
    context = disk.context
    with context.progress("verifying") as progress:
        inspector = Inspector(context.inform, progress)
        for image in images:
            problems = inspector.known_problems(image) or inspector.read(image).problems
            for problem in problems:
                context.inform(logging.WARNING, f"{image.backup.path}: {problem}")
            if not problems:
                content = inspector.read(image)
                if content.salvage_warning:
                    context.inform(logging.WARNING, content.salvage_warning)
                return content
        if not damaged:
            raise ExpectedError(
                f'no copy of disk "{disk.name}" is intact; use --damaged to restore one anyway'
            )
        for image in images:
            if not (content := inspector.read(image)).is_lost:
                return content
    raise ExpectedError(f'no copy of disk "{disk.name}" has any intact data')


# Previews and warnings


def _explain_identity(disk: RestoredDisk, plan: RestorePlan, seed: str | None) -> None:
    inform, copy = disk.context.inform, plan.copy
    if foreign := disk.match(copy).why_foreign(seed):
        inform(logging.WARNING, f"{foreign}; it is used because of --force")
        if plan.adoption is None:
            inform(logging.WARNING, f"The disk keeps its current WWN. {LOST_STATE}.")
    elif copy.disk != disk.name:
        inform(logging.INFO, f'In {copy.backup.path}, the disk is named "{copy.disk}".')


def _explain(disk: RestoredDisk, plan: RestorePlan, state: RestoreDiskResponse) -> None:
    """Tell the user about a restore's side effects, and about data that may be newer."""
    context = disk.context
    for text in other_copies(context, disk.config, plan.copy):
        context.inform(logging.WARNING, text)
    targets = [name for name, target in disk.config.targets.items() if disk.name in target.disks]
    warn_of_related_disks(context, disk.config, disk.name, targets, plan.copy)
    if plan.adoption is not None:
        context.explain(
            f'Disk "{disk.name}" {plan.adoption.value}, so it will get'
            f" {disk.match(plan.copy).describe_former_identity()}. Do not continue on a copy of a"
            " server."
        )
    if plan.adoption is Adoption.BEGAN_EMPTY:
        lost = f'Whatever hosts have written to the new disk "{disk.name}" will be overwritten.'
        for text in (lost, *newer_data(context, disk.config, disk.name, plan.copy)):
            context.inform(logging.WARNING, text)
    if plan.way is Way.OVERWRITE:
        return
    if (parent := disk.config.disks[disk.name].differencing_of) is not None:
        context.explain(
            f"The new image will contain all data, and will no longer depend on {parent}."
            " differencing_of will be removed from the config."
        )
    if plan.way is Way.REPLACE:
        text = f'Disk "{disk.name}" has lost a parent, so a standalone image replaces {disk.file}.'
        context.inform(logging.WARNING, text)
    if state.is_open:
        missing = "parent" if plan.way is Way.REPLACE else "image"
        context.inform(
            logging.WARNING,
            f'The server still has the missing {missing} of disk "{disk.name}" open, with its'
            " newest data. To keep that data, follow the disk's alert instead of restoring.",
        )
    for text in newer_data(context, disk.config, disk.name, plan.copy):
        context.inform(logging.WARNING, text)


def _preview(disk: RestoredDisk, plan: RestorePlan, state: RestoreDiskResponse) -> Outcome:
    old_bytes, new_bytes = state.size_bytes, plan.copy.entry.size_bytes
    details: list[Detail] = [Predicate(f"will be restored from {plan.copy.backup.path}")]
    if old_bytes not in (0, new_bytes):
        details.append(Difference("size", format_size(old_bytes), format_size(new_bytes)))
    sessions = [f"{user} must discard its cached data and rescan the disk" for user in state.users]
    return Outcome(
        changes=(change("changed", f'disk "{disk.name}"', details, sessions),),
        harmful=(state.harmful,) if state.harmful else (),
    )


def _preview_unread(disk: RestoredDisk, plan: RestorePlan, seed: str | None) -> Outcome:
    """Preview a restore without verifying the copy, because the web UI cannot wait for that."""
    state = _check(disk, plan.way, plan.copy)
    outcome = _preview(disk, plan, state)
    disk.context.explain(
        f'The copy will be verified first. Then all data on disk "{disk.name}" will be'
        " overwritten. If you cancel during that step, the disk stays offline until you restore"
        " it again."
    )
    for problem in problems_of(plan.copy):
        disk.context.explain(f"In this backup, {problem}")
    _explain(disk, plan, state)
    match = disk.match(plan.copy)
    if foreign := match.why_foreign(seed):
        if match.may_be_of_later_disk:
            # The copy may be of a blank disk, so reject it instead of offering "Continue anyway".
            match.require_accepted(seed)
        if not disk.force:
            reason = f"{foreign}. {LOST_STATE}. To keep both disks, go back and enter a new name"
            return replace(outcome, harmful=(*outcome.harmful, reason))
        disk.context.explain(foreign)
    return outcome
