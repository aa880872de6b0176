"""Finds the settings that a detached disk gets back, along with its identity, when it is attached.

Initiators see the same disk again, so they would not notice that its write cache is now on, for
example.
"""

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ....config.editing.edit import inline_text
from ....config.model import Config, DiskConfig
from ....config.tables.fields import LoadContext, Trait, keys_with
from ....disks.identity.detached import recorded_images
from ....disks.identity.document import Detachment
from ....disks.identity.images import KnownDisks
from ....storage.create import SECTOR_BYTES
from ....storage.images.orphans import identity, parents_of
from ..configs import relative_path
from ..context import ActionContext, Inform


def previous_settings(
    name: str, image: Path, config: Config, known: KnownDisks, context: ActionContext
) -> dict[str, Any]:
    """Return the settings of the detached disk `name`, including its write protection."""
    former_names = known.names_of(image)
    # Also compare file identities, because `image` may be a link to a recorded image.
    for recorded in recorded_images(config.server.state_dir):
        if identity(recorded.path) == identity(image):
            former_names.append(recorded.name)
    detachment = known.detachment_of(name)
    settings = detachment.settings | detachment.other_settings
    for former_name in (name, *former_names):
        settings |= _protection(known.detachment_of(former_name))
    if name not in former_names or settings.get("block_size") == SECTOR_BYTES:
        settings.pop("block_size", None)  # `new_disk` determines it from the image
    # Drop a setting that must be unique, such as a serial number, if another disk now has the same
    # value. That disk may be a copy of this image.
    for key in keys_with(Trait.UNIQUE, DiskConfig):
        if any(getattr(disk, key) == settings.get(key, "") for disk in config.disks.values()):
            del settings[key]
    parent = settings.pop("differencing_of", None)
    if parent and identity(Path(parent)) in map(identity, parents_of(image)):
        settings["differencing_of"] = relative_path(Path(parent), context.file)
    return settings


def warn_of_lost_settings(name: str, image: Path, known: KnownDisks, inform: Inform) -> None:
    """Warn that a detached disk loses its settings when `serve` or `init` adds it again."""
    detachment = known.detachment_of(name)
    if settings := _protection(detachment) | detachment.other_settings:
        inform(
            logging.WARNING,
            f'{image}: disk "{name}" was detached, and is added without its previous settings; to'
            f" keep them, add these to its table in the config: {inline_text(settings)}",
        )


def _protection(detachment: Detachment) -> dict[str, Any]:
    return detachment.model_dump(include={"read_only", "discard_on_exit"}, exclude_defaults=True)


def rejected_keys(table: Mapping[str, Any], file: Path) -> set[str]:
    """Return the keys that a disk cannot have, such as `space_limit` after a conversion to raw."""
    try:
        DiskConfig.model_validate(table, context=LoadContext(file.absolute().parent))
    except ValidationError as error:
        return {str(detail["loc"][0]) for detail in error.errors() if detail["loc"]}
    return set()
