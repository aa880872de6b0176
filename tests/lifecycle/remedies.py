"""The rule for printed remedies: none leaves a disk with older data, unless it has said so."""

from pathlib import Path

from tests.lifecycle.commands import Run
from tests.lifecycle.lab import View
from tests.lifecycle.model import Model
from tests.lifecycle.processes import require

_RULE = "a remedy leaves no disk with older data, unless it has said so"


def check_remedy(model: Model, view: View, preview: Run) -> None:
    """Check the dry run of a suggested `backups restore`.

    No other remedy may change any data, which the model checks after each command.
    """
    (disk, *_) = preview.command.disks
    image = model.image_of(view, disk)
    if not preview.succeeded or preview.fields.get("as_copy") or image is None:
        return
    used = Path(preview.result["backup"])
    copy = model.backups.copies[used][disk]
    if image.possible == {copy.content}:
        return
    require(not copy.is_stand_in, _RULE, f"{image.name} would get the blank disk in {used}")
    if image.exists:
        require_warning_of_overwrite(preview)
    warnings = " ".join(preview.result["warnings"])
    for path, copies in (model.backups.copies | model.backups.unplugged).items():
        for other in copies.values():
            is_newer = other.identity == copy.identity and other.time_s > copy.time_s
            if is_newer and not other.is_damaged:
                require(str(path.parent) in warnings, _RULE, f"{path} is newer than {used}")


def require_warning_of_overwrite(preview: Run) -> None:
    is_announced = any("overwritten" in warning for warning in preview.result["warnings"])
    require(is_announced, _RULE, f"what hosts wrote to {preview.command.disks} would be lost")
