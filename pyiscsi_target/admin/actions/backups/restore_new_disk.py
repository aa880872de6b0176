"""Restores a disk that is not in the config: one that was deleted, or a copy."""

import logging
from collections.abc import Sequence
from functools import partial

from ....backup.destination import Image
from ....backup.restore.selection import Candidate
from ....config.edit import add_lun
from ....config.load import config_error
from ....disks.adoption import owner_of
from ....disks.detached import recorded_images
from ....disks.identity_record import seeds_of
from ....state.store import StateReader
from ....util.errors import ErrorKind
from ..context import ActionContext, Outcome
from ..disks.luns import free_lun
from ..disks.mappings import describe_mapping, explain_rescan
from ..disks.new_disk import require_unused_name, warn_of_former_disk
from .recovery import Additions, Recovery

_NOT_IN_COPIES = ("description", "read_only", "discard_on_exit")


def restore_new_disk(
    context: ActionContext, images: Sequence[Image], name: str, *, as_copy: bool, damaged: bool
) -> Outcome:
    """Add the disk `name` from the first intact one of `images`. Raises ExpectedError."""
    candidates = [Candidate(one.backup, [one], []) for one in images if one.seed == images[0].seed]
    add = partial(_add_copy if as_copy else _add_original, name=name)
    outcome = Recovery(context, add, damaged=damaged).run(candidates)
    explain_rescan(outcome, context)
    return outcome.with_result(disk=name)


def _image(new: Additions, name: str) -> Image:
    require_unused_name(new.edit.config, new.context.file, name)
    (image,) = new.restored.source.images
    if left_out := new.saved.left_out_of("disks", image.disk):
        new.context.inform(logging.WARNING, f"These settings are left out: {', '.join(left_out)}")
    return image


def _add_copy(new: Additions, name: str) -> Outcome:
    image = _image(new, name)
    table = new.saved.tables["disks"][image.disk]
    path = new.add_disk(
        image, name, {key: table[key] for key in table if key not in _NOT_IN_COPIES}, None
    )
    new.context.inform(
        logging.WARNING,
        "The copy has a new WWN, but the same partition and file system IDs as the original. Map it"
        " to an initiator that does not use the original.",
    )
    line = f'Restored disk "{name}" from {image.backup.path}, without a target.'
    return Outcome((line,), result={"path": str(path), "size_bytes": image.entry.size_bytes})


def _add_original(new: Additions, name: str) -> Outcome:
    context, config, image = new.context, new.edit.config, _image(new, name)
    identity, state = new.saved.identities.get(image.disk), StateReader(config.server.state_dir)
    disk = new.saved.config.disks[image.disk]
    if identity and (owner := owner_of(identity, disk, config.disks, state)):
        remedy = context.wording(cli="use --as-copy", web="restore a copy")
        message = f"already has the WWN of this backup; overwrite that disk, or {remedy}"
        raise config_error(context.file, ("disks", owner), message, ErrorKind.EXISTS)
    for former in recorded_images(state.directory):
        if identity and seeds_of(state)[former.name] == identity["seed"]:
            text = "this detached image of the disk is kept, and gets a new WWN"
            context.inform(logging.WARNING, f"{former.path}: {text}")
        elif former.name == name:
            warn_of_former_disk(context, config, name)
    path = new.add_disk(image, name, new.saved.tables["disks"][image.disk], {})
    mappings = []
    for target, old in new.saved.config.targets.items():
        luns = [lun for lun, mapped in old.luns.items() if mapped == image.disk]
        if luns and target in config.targets:
            wanted = None if luns[0] in config.targets[target].luns else luns[0]
            lun = free_lun(config, context.file, target, name, wanted, context.inform, is_new=False)
            add_lun(new.edit.document, target, lun, name)
            mappings.append(describe_mapping(target, lun))
        elif luns:
            context.inform(logging.WARNING, f"Its target {target} no longer exists.")
        if any(image.disk in (rule.luns or {}).values() for rule in old.initiators):
            text = f"It is not added to the LUN maps of individual initiators of target {target}."
            context.inform(logging.WARNING, text)
    context.explain("The disk will have its old serial number and WWN, but no reservations.")
    where = f"and mapped it {' and '.join(mappings)}" if mappings else "without a target"
    line = f'Restored disk "{name}" from {image.backup.path}, {where}.'
    return Outcome((line,), result={"path": str(path), "size_bytes": image.entry.size_bytes})
