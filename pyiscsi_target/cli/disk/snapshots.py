"""`pyiscsi-target disk snapshots`: list the snapshots of disks or image files."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import click

from ...admin.actions.context import ActionContext
from ...admin.actions.disks.image_files import ImageFiles
from ...admin.actions.disks.snapshot_selection import (
    images_supporting_snapshots,
    images_with_snapshots,
)
from ...admin.control import Json
from ...config.model import Config
from ...config.pipe import base_dir_of
from ...config.values import format_size
from ...disks.backends.file_checks import was_served
from ...disks.stored.reservations import decode_record
from ...log import iso_time
from ...storage.base import StorageError, StorageFault
from ...storage.directories import may_create
from ...storage.file.errors import mapped_errors
from ...storage.images.neighbors import Neighbors
from ...storage.images.orphans import parents_of
from ...storage.images.snapshot_tree import NOW, Parents, snapshot_parents
from ...storage.images.snapshots import Snapshot, list_snapshots, snapshot_sizes
from ...storage.snapshot_names import parse_snapshot_path
from ...util.deadlines import SPIN_UP_S, run_unless_stalled
from ...util.errors import ExpectedError
from ...util.files import exists, is_dir
from ...util.printable import one_line
from ..common import completion
from ..common.config_file import config_for_disks, default_config, image_config_argument
from ..common.output import echo, echo_json, json_option, local_time, print_table


@click.command(short_help="List the snapshots of disks.")
@image_config_argument
@click.argument("disks", nargs=-1, metavar="[DISK]...", shell_complete=completion.disks_or_files)
@json_option
def snapshots(disks: tuple[str, ...], config: Path | None, as_json: bool) -> None:
    """List the snapshots of each DISK as a tree, in which "Now" is the disk's current data.

    Without DISK, it lists all disks in the config that support snapshots. Each snapshot descends
    from the one above it, unless it starts a branch. Restoring an older snapshot creates a branch.
    """
    if disks:
        config = config or config_for_disks(disks)
        context = ImageFiles(Path(), names=disks) if config is None else ActionContext(config)
        loaded = context.load()
        images = images_with_snapshots(loaded, context.file, disks)
    else:
        context = ActionContext(config or default_config())
        loaded = context.load()
        images = images_supporting_snapshots(loaded, context.file)
    neighbors = Neighbors()

    def describe(disk: str) -> tuple[list[Json], list[str]] | StorageError:
        try:
            if not (described := _describe_all(images[disk], neighbors)):
                _require_present(disk, images[disk], loaded, base_dir_of(context.file))
        except StorageError as error:
            return error
        return described, _unlisted_parents(images[disk], described)

    calls = {(image, disk): partial(describe, disk) for disk, image in images.items()}
    results = run_unless_stalled(calls, SPIN_UP_S)
    found: dict[str, list[Json]] = {}
    unlisted: dict[str, list[str]] = {}
    errors = []
    for disk, image in images.items():
        result = results.get((image, disk), f"{image} or one of its parents is not responding")
        if isinstance(result, tuple):
            found[disk], unlisted[disk] = result
        else:
            errors.append(f'disk "{disk}": {result}')
    if as_json:
        echo_json(found)
    elif not images:
        echo("No disk supports snapshots.")
    else:
        _print(found)
    for disk, needed in unlisted.items():
        if needed:
            echo(
                f'Disk "{disk}" still needs {", ".join(needed)}. Do not delete these files: they'
                " are snapshots that were created under another image name.",
                err=True,
            )
    if errors:
        raise ExpectedError("; ".join(errors))


def _unlisted_parents(image: Path, described: list[Json]) -> list[str]:
    """Return the parents that are snapshots from before the image was renamed.

    They are not listed as its snapshots, and look like leftovers, but the disk still needs them.
    """
    listed = {Path(snapshot["path"]).name for snapshot in described}
    parents = filter(parse_snapshot_path, parents_of(image))
    return [str(parent) for parent in parents if parent.name not in listed]


def _require_present(disk: str, image: Path, config: Config, base_dir: Path) -> None:
    """Raise StorageError if an image is missing, unless it may not have been created yet."""
    with mapped_errors(image):
        if exists(image):
            return
    if may_create(image.parent, base_dir) and not was_served(disk, config):
        return
    missing = f"{image} is missing"
    if not is_dir(image.parent):
        missing = f"the directory {image.parent} is missing"
    message = f"{missing}, so its snapshots are unknown; connect its drive, or correct `path`"
    raise StorageError(StorageFault.MISSING, message)


def _print(found: dict[str, list[Json]]) -> None:
    rows = [(disk, *row) for disk, ones in found.items() if ones for row in _rows(ones)]
    if rows:
        print_table(("Disk", "Snapshot", "Created", "Size", "Used", "Description"), rows)
    for disk, ones in found.items():
        if not ones:
            echo(f"{disk}: no snapshots")


def _rows(found: list[Json]) -> Iterator[tuple[str, ...]]:
    by_name = {snapshot["name"]: snapshot for snapshot in found}
    parents = {name: snapshot["parent"] for name, snapshot in by_name.items()}
    parents[NOW] = next((snapshot["name"] for snapshot in found if snapshot["current"]), None)
    for indent, name in _tree(parents):
        if (snapshot := by_name.get(name)) is None:
            yield f"{indent}Now", "", "", "", ""
            continue
        note = snapshot["description"]
        if snapshot["exempt"]:
            note = f"(kept) {note}"
        yield (
            f"{indent}{name}",
            local_time(snapshot["taken"]),
            "-" if snapshot["size_bytes"] is None else format_size(snapshot["size_bytes"]),
            format_size(snapshot["file_bytes"]),
            one_line(note) if snapshot["whole"] else "partly deleted; delete it again",
        )


def _tree(
    parents: Parents, parent: str | None = None, indent: str = ""
) -> Iterator[tuple[str, str]]:
    """Yield (indentation, name) for each snapshot that descends from `parent`.

    Only branches are indented, because chains can be long.
    """
    while len(children := [name for name in parents if parents[name] == parent]) == 1:
        yield indent, (parent := children[0])
    for name in children:
        first, rest = ("`- ", "   ") if name == children[-1] else ("|- ", "|  ")
        yield indent + first, name
        yield from _tree(parents, name, indent + rest)


def _describe_all(image: Path, neighbors: Neighbors) -> list[Json]:
    with mapped_errors(image.parent):
        found = list_snapshots(image, entries=neighbors.named_like_snapshots(image))
    sizes, parents = snapshot_sizes(found), snapshot_parents(image, found)
    return [_describe(snapshot, sizes.get(snapshot.name), parents) for snapshot in found]


def _describe(snapshot: Snapshot, size_bytes: int | None, parents: Parents) -> Json:
    return {
        "name": snapshot.name,
        "set_id": snapshot.label.set_id or None,
        "path": str(snapshot.path),
        "taken": iso_time(snapshot.taken_s),
        "taken_s": snapshot.taken_s,
        "size_bytes": size_bytes,
        "file_bytes": snapshot.file_bytes,
        "whole": snapshot.is_intact,
        "description": snapshot.label.description,
        "job": snapshot.label.taken_by,
        "exempt": bool(snapshot.label.exempt_from),
        "has_reservations": decode_record(snapshot.label.reservations) is not None,
        "parent": parents[snapshot.name],
        "current": snapshot.name == parents[NOW],
    }
