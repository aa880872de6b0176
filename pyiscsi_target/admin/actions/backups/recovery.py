"""Adds disks from a backup to a server: a deleted disk, a copy, or all disks of a lost server.

Each image is written to a temporary directory inside its final one. One edit of the config then
adds everything, so a recovery that is interrupted has added nothing and can be repeated.
"""

import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from ....backup.destination import Backup, Image, is_backup, local_directory
from ....backup.output_file import FileSystem
from ....backup.restore.decision import Survivor
from ....backup.restore.extraction import extracted, new_images, require_space
from ....backup.restore.recovery import Content, Inspector
from ....backup.restore.saved_config import SavedConfig, Table
from ....backup.restore.staging import Staging
from ....backup.restore.survivors import FormerImage
from ....backup.verification import problems_of
from ....config.editing.create import numbers
from ....config.editing.edit import ConfigEdit, add_disk
from ....config.load import disk_files
from ....config.messages import KeyPath, spell
from ....config.model import Config, DiskConfig
from ....config.pipe import base_dir_of
from ....config.tables.fields import Trait, keys_with
from ....config.values import format_size
from ....disks.identity.detached import announce_new_image, take_announcement
from ....disks.reserves import least_reserves
from ....state.store import StateStore, require_state_dir
from ....storage.create import NewImage
from ....storage.directories import nearest_existing
from ....storage.dirty_bitmap import BLOCK_BYTES
from ....storage.file.allocation import space_used
from ....storage.formats import ImageFormat, format_of
from ....storage.images.orphans import parents_of
from ....storage.open import require_creatable
from ....storage.schemes import is_in_ceph
from ....storage.space import SpacePlan
from ....storage.vhdx.journal.file import discard_journal
from ....util.durability import sync_directory
from ....util.errors import ExpectedError
from ....util.files import LONG_RETRY_S, discard, rename
from ....util.progress import Progress, split_progress
from ...control import Json
from ...hosting.file_advice import space_limit_warnings
from ...hosting.grants.plan import Needs
from ...jobs.backup_client import server_reserves
from ..applying import apply_edit
from ..configs import listed, relative_path
from ..context import ActionContext, Outcome
from ..disks.new_disk import DEFAULT_DIRECTORY, directories_for_new_images, take_name
from ..locks import Lock, backups_lock
from .recovery_messages import local_time


@dataclass(frozen=True, slots=True)
class Plan:
    """Where each disk comes from. The keys are the names in `saved`, the config of `backup`."""

    backup: Backup
    saved: SavedConfig
    copies: dict[str, Image] = field(default_factory=dict)
    directories: dict[str, Path] = field(default_factory=dict)  # to which the copies are written
    kept: dict[str, Survivor] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)  # what is missing or damaged in the result


@dataclass(frozen=True, slots=True)
class Choice:
    """The copy to restore a disk from, if any, with entries for a `Plan`."""

    copy: Image | None
    notes: list[str]
    problems: list[str]


def choose_copy(
    copies: Sequence[Image], inspector: Inspector, context: ActionContext, *, damaged: bool = False
) -> Choice:
    """Select the first copy that may be intact, or else with `damaged`, that may have any data.

    A command reads a copy with recorded damage, because it may recover all of its data. The web UI
    must restore what it has previewed without reading, so it prefers the others.
    """
    intact, problems = [copy for copy in copies if not inspector.known_problems(copy)], []
    chosen = min(intact, key=lambda copy: context.from_web_ui and not copy.is_good, default=None)
    if chosen is None and copies:
        chosen = next((copy for copy in copies if damaged and not inspector.is_lost(copy)), None)
        problems = [*inspector.known_problems(chosen or copies[0])]
        problems += (
            [] if damaged else ["damaged and incomplete disks are restored only with --damaged"]
        )
    notes = [
        f"{copy.backup.path}: skipped, because {problem}"
        for copy in (copies[: copies.index(chosen)] if chosen else ())
        for problem in inspector.known_problems(copy) or problems_of(copy)
    ]
    return Choice(chosen, notes, problems)


def old_directory(former: FormerImage, config: Path, permitted: Iterable[Path]) -> Path | None:
    """Return the one of the `permitted` directories that had a disk's image. Blocking."""
    by_real_path = {os.path.realpath(directory): directory for directory in permitted}
    old = (
        os.path.realpath(location.parent) for location in former.locations(config.absolute().parent)
    )
    return next((by_real_path[real_path] for real_path in old if real_path in by_real_path), None)


def image_directories(config: Config, file: Path, named: Iterable[Path] = ()) -> list[Path]:
    """Return the resolved directories whose images a recovery may use. Blocking."""
    own = file.absolute().parent
    directories = (*named, *directories_for_new_images(config, file), own, own / DEFAULT_DIRECTORY)
    return [*dict.fromkeys(directory.resolve() for directory in directories)]


def recreate_state_dir(config: Config, file: Path) -> None:
    """Create a lost state directory, so that the next server finds what a restore has stored."""
    state_dir = config.server.state_dir
    if not state_dir.is_dir():
        require_state_dir(state_dir, base_dir_of(file), is_first_start=not config.disks)
        StateStore(state_dir).close()


@dataclass(frozen=True, slots=True)
class _Staged:
    """A copy that is written to a temporary `file`, and later moved to `directory`."""

    copy: Image
    image: NewImage
    directory: Path
    file: Path
    space: SpacePlan


@dataclass(frozen=True, slots=True)
class Additions:
    """An edit that adds recovered disks. `files` is closed when it has ended."""

    context: ActionContext
    edit: ConfigEdit
    plan: Plan
    files: ExitStack
    left_out: dict[KeyPath, object]  # as in `SavedConfig`; `add_disk` updates it
    _staged: Mapping[str, _Staged]
    _leftovers: Collection[Path]  # which a dry run has not deleted
    _moves: dict[Path, Path] = field(default_factory=dict)  # the temporary file of each new image
    _states: dict[str, Json | None] = field(default_factory=dict)  # by new name; see `set_state`
    sources: dict[str, str] = field(default_factory=dict)  # by new name, for the preview

    def add_disk(self, disk: str, name: str, table: Table) -> Path:
        """Add the plan's `disk` with the settings in `table`, and return the path of its image."""
        keys = {key: value for key, value in table.items() if key not in ("path", "block_size")}
        block_size = table.get("block_size", 512)
        if (kept := self.plan.kept.get(disk)) is not None:
            path, image_format = kept.path, kept.format
            self.left_out.pop(("disks", disk, "differencing_of"), None)  # it keeps its parent
            # A parent in another directory must be permitted.
            if parent := next(
                (ancestor for ancestor in parents_of(path) if ancestor.parent != path.parent), None
            ):
                keys["differencing_of"] = relative_path(parent, self.context.file)
            modified = f", last modified {local_time(kept.modified_s)}" if kept.modified_s else ""
            self.sources[name] = f"its existing image{modified}"
        else:
            staged = self._staged[disk]
            entry, image_format = staged.copy.entry, staged.image.format
            path = self._unused_path(staged.directory, name, image_format)
            block_size, self._moves[path] = staged.image.sector_bytes, staged.file
            if image_format is not ImageFormat.RAW and entry.physical_block_size is not None:
                keys["physical_block_size"] = entry.physical_block_size
            if entry.fixed and not entry.thin:
                keys["thin"] = False
            is_sparse = not entry.fixed and entry.whole_digest is None
            most_bytes = min(
                entry.size_bytes, entry.records * BLOCK_BYTES if is_sparse else 1 << 63
            )
            self.sources[name] = (
                f"the backup of {local_time(staged.copy.manifest.time_s)}, which has up to"
                f" {format_size(most_bytes)} of data"
            )
        for key in keys_with(Trait.NOT_FOR_RAW, DiskConfig):
            if key in keys and image_format is ImageFormat.RAW:
                self.left_out["disks", disk, key] = keys.pop(key)
        # The data of a raw disk may look like an image.
        is_evident = image_format is format_of(path) and image_format is not ImageFormat.RAW
        is_file = not is_in_ceph(str(path))
        add_disk(
            self.edit.document,
            name,
            relative_path(path, self.context.file) if is_file else str(path),
            block_size,
            image_format.name.lower() if is_file and not is_evident else None,
            other_keys=keys,
        )
        return path

    def set_state(self, disk: str, name: str, state: Json | None) -> None:
        """Give the disk `name` the identity that the plan's `disk` has in the backup.

        `state` has the optional arguments of `adopt_identity`, or is None for a new identity.
        """
        if state is None:
            for key in keys_with(Trait.UNIQUE, DiskConfig):
                self.edit.document["disks"][name].pop(key, None)
        elif (identity := self.plan.saved.identities.get(disk)) is None:
            text = f'The backup has no record of the WWN of disk "{name}", so it gets a new one.'
            self.context.inform(logging.WARNING, text)
            state = None
        else:
            state = {**state, "identity": identity}
        self._states[name] = state

    def _unused_path(self, directory: Path, name: str, image_format: ImageFormat) -> Path:
        paths = (directory / f"{name}{number}{image_format.value}" for number in numbers())
        used = {disk.path for disk in self.edit.config.disks.values()} | {*map(str, self._moves)}
        while self._exists(path := next(paths)) or str(path) in used:
            self.context.inform(logging.WARNING, f"{path} already exists and is not replaced.")
        return path

    def _exists(self, path: Path) -> bool:
        return os.path.lexists(path) and path.parent.resolve() / path.name not in self._leftovers

    def commit(self, undo: ExitStack) -> None:
        """Move the new images into place, and store the identities. A dry run only checks."""
        context, config = self.context, self.edit.config
        for path, staged in () if context.dry_run else self._moves.items():
            # Before the rename, so that a repeated recovery never takes it for a survivor
            announce_new_image(staged, config.server.state_dir)
            undo.callback(take_announcement, staged, config.server.state_dir)
            if path.suffix == ImageFormat.VHDX.value:
                discard_journal(path)  # of a lost image
            rename(staged, path, LONG_RETRY_S)
            undo.callback(discard, path)
            undo.callback(take_announcement, path, config.server.state_dir)
            sync_directory(path.parent)
        for name, state in self._states.items():
            if state is None:
                take_name(context, config, name)
            else:
                context.ask(config, "adopt_identity", disk=name, dry_run=context.dry_run, **state)


def source_lock(folder: str) -> Lock:
    """Return the lock that keeps a destination, or a single backup, from being deleted."""
    path = local_directory(folder)
    return backups_lock(path.parent if is_backup(path) else path, shared=True)


class Recovery:
    """Carries out a plan, and makes a new one whenever a copy turns out to be damaged.

    `add` edits the config, and describes the result. `named` is as in `apply_edit`.
    """

    def __init__(
        self,
        context: ActionContext,
        plan: Callable[[Inspector], Plan],
        add: Callable[[Additions], Outcome],
        named: Needs | None = None,
    ) -> None:
        self._context, self._plan, self._add, self._named = context, plan, add, named or {}
        self._config = context.load()
        self._inspector = Inspector(context.inform, lambda done, total: None)
        self._written: dict[str, _Staged] = {}
        self._locked: set[Path] = set()
        self._leftovers: list[Path] = []  # of a killed recovery, until they are deleted

    def run(self, backups: Iterable[Backup]) -> Outcome:
        """Recover from these backups, or preview that in a dry run. Raises ExpectedError."""
        context = self._context
        for backup in backups:
            backup.verification.stores = "nothing" if context.dry_run else "damage"
        plan = self._plan(self._inspector)
        for directory in self._all_staging(plan):
            self._leftovers += directory.leftovers(self._used(plan))
        for image in self._leftovers:
            context.explain(
                f"{image}, an unused copy from an interrupted recovery, will be deleted."
            )
        if unused := self._unused_images(plan, plan.directories.values()):
            context.inform(logging.WARNING, f"To free space, {unused}.")
        if context.dry_run and context.from_web_ui:  # it cannot wait for the images to be read
            damage = (text for image in plan.copies.values() for text in problems_of(image))
            for problem in dict.fromkeys((*plan.problems, *damage)):
                context.explain(f"In this backup, {problem}")
            return self._commit(context, plan, self._prepare(plan, context))
        quiet = replace(context, dry_run=True, inform=lambda level, text: None)
        self._commit(quiet, plan, self._prepare(plan, quiet))  # fail before reading for hours
        if not context.dry_run:
            self._clean_up(plan)
        previewed = {image.path for image in plan.copies.values() if image.is_good}
        with ExitStack() as staging:
            with context.progress("verifying" if context.dry_run else "copying") as progress:
                while (damaged := self._write(plan, staging, progress)) is not None:
                    # The damage is now recorded, so the next preview can select an older backup.
                    if context.from_web_ui and damaged.image.path in previewed:
                        why = "; ".join(damaged.problems)
                        raise ExpectedError(
                            f"{damaged.image.backup.path}: nothing was restored: {why}"
                        )
                    plan = self._plan(self._inspector)
            return self._commit(context, plan, self._written)

    def _prepare(self, plan: Plan, context: ActionContext) -> dict[str, _Staged]:
        """Choose the formats of the copies that are not written yet, and check that they fit."""
        drives: dict[int, dict[str, Path]] = {}
        for disk in [disk for disk in plan.copies if disk not in self._written]:
            directory = plan.directories[disk]
            require_creatable(directory / disk, base_dir_of(context.file))
            drives.setdefault(nearest_existing(directory).stat().st_dev, {})[disk] = directory
        staged = {}
        for device, disks in drives.items():
            first, copies = next(iter(disks.values())), [plan.copies[disk] for disk in disks]
            file = first / "image"
            reserves = {**least_reserves(file), **server_reserves(self._config, file)}
            for directory in {*disks.values()} - self._locked:
                with suppress(OSError, KeyError):  # a real run deletes what an earlier one has left
                    leftovers = [
                        *filter(Path.is_file, self._staging(directory).unfinished.rglob("*"))
                    ]
                    leftovers += [
                        image for image in self._leftovers if image.parent == directory.resolve()
                    ]
                    reserves[device] -= sum(
                        space_used(leftover, leftover.stat()) for leftover in leftovers
                    )
            space = SpacePlan(first, "the restored disks", reserves)
            if len(disks) > 1:
                how = context.wording(cli="with --directory DISK=DIR", web="in disk_folders")
                space.advice = f"free some space, or choose another directory for a disk {how}"
            if unused := self._unused_images(plan, disks.values()):
                space.advice = unused
            file_system = FileSystem.probe(nearest_existing(first))
            images = [*new_images(copies, file_system, space, context.inform, original_format=True)]
            require_space(space, [*zip(copies, images, strict=True)], file_system, context.inform)
            for (disk, directory), copy, image in zip(disks.items(), copies, images, strict=True):
                block_size = copy.entry.block_size or plan.saved.config.disks[disk].block_size
                file = self._staging(directory).unfinished / f"{disk}{image.format.value}"
                sized = replace(image, sector_bytes=block_size)
                staged[disk] = _Staged(copy, sized, directory, file, space)
        return staged

    def _used(self, plan: Plan) -> set[str]:
        """Return the real paths of the images that the config has now, or that a plan keeps."""
        kept = {os.path.realpath(image.path) for image in plan.kept.values()}
        return kept | disk_files(self._context.file)

    def _clean_up(self, plan: Plan) -> None:
        for directory in self._all_staging(plan):
            for image in directory.clean_up(self._used(plan)):
                text = f"Deleted {image}, an unused copy from an interrupted recovery."
                self._context.inform(logging.INFO, text)
        self._leftovers = []

    def _unused_images(self, plan: Plan, directories: Iterable[Path]) -> str | None:
        """Return the advice to delete the unused images that are not provably redundant."""
        used = self._used(plan) | {*map(str, self._leftovers)}
        names: list[str] = []
        for directory in sorted({*directories}):
            names += map(str, self._staging(directory).never_served(used))
        if names:
            return (
                "delete these images unless another program uses them; an interrupted recovery or"
                f" another command created them, and they were never served: {listed(names)}"
            )
        return None

    def _write(self, plan: Plan, staging: ExitStack, progress: Progress) -> Content | None:
        """Write the copies that are still missing. Stops at new damage, and returns that copy."""
        for disk, old in [*self._written.items()]:
            if disk not in plan.copies or plan.copies[disk].path != old.copy.path:
                del self._written[disk]
                if not self._context.dry_run:
                    discard(old.file)
        pending = self._prepare(plan, self._context)
        parts = split_progress(progress, [staged.copy.data_bytes for staged in pending.values()])
        for (disk, staged), part in zip(pending.items(), parts, strict=True):
            expected = self._verdict(staged.copy)
            content = self._extract(staged, staging, part)
            self._written[disk] = staged
            if self._verdict(staged.copy) != expected:
                return content
            if content.recovery_warning:
                self._context.inform(logging.WARNING, content.recovery_warning)
        return None

    def _verdict(self, copy: Image) -> tuple[list[str], bool]:
        return self._inspector.known_problems(copy), self._inspector.is_lost(copy)

    def _extract(self, staged: _Staged, staging: ExitStack, progress: Progress) -> Content:
        if self._context.dry_run:
            return self._inspector.read(staged.copy, progress)
        if staged.directory not in self._locked:
            recreate_state_dir(self._config, self._context.file)
            staging.enter_context(self._staging(staged.directory).locked())
            self._locked.add(staged.directory)
        inform, owner = self._context.inform, staged.file.parent
        with extracted(
            staged.copy, staged.file, staged.image, staged.space, inform, progress, owner=owner
        ) as content:
            self._inspector.add(content)
        self._staging(staged.directory).write_receipt(staged.file, staged.copy.path)
        return content

    def _commit(self, context: ActionContext, plan: Plan, staged: Mapping[str, _Staged]) -> Outcome:
        if not context.dry_run:
            recreate_state_dir(self._config, context.file)
        with ExitStack() as undo, ExitStack() as files, context.edit() as edit:
            left_out = dict(plan.saved.left_out)
            additions = Additions(context, edit, plan, files, left_out, staged, self._leftovers)
            result = self._add(additions)
            for note in plan.notes:
                context.inform(logging.WARNING, note)
            if not context.dry_run:  # a detached disk must not lose its identity for nothing
                apply_edit(replace(context, dry_run=True), edit, "", named=self._named)
            additions.commit(undo)
            try:
                outcome = apply_edit(context, edit, result.lines[0], named=self._named)
            except KeyboardInterrupt:  # the server may be serving the images already
                undo.pop_all()
                raise
            undo.pop_all()
        if not context.dry_run:
            outcome = replace(outcome, lines=(*outcome.lines, *result.lines[1:]))
            assert outcome.config is not None
            warn_of_space_limits(context, outcome.config, additions.sources)
        errors = (f"{plan.backup.path}: {problem}" for problem in dict.fromkeys(plan.problems))
        changes = tuple(_with_source(change, additions.sources) for change in outcome.changes)
        outcome = replace(outcome, errors=(*errors, *outcome.errors), changes=changes)
        return outcome.with_result(backup=str(plan.backup.path), **result.result)

    def _staging(self, directory: Path) -> Staging:
        return Staging(directory, self._context.file, self._config.server.state_dir)

    def _all_staging(self, plan: Plan) -> list[Staging]:
        """An earlier attempt may have used other directories than this plan."""
        directories = image_directories(self._config, self._context.file, plan.directories.values())
        return [*map(self._staging, directories)]


def warn_of_space_limits(context: ActionContext, config: Config, disks: Iterable[str]) -> None:
    """Warn of images that have outgrown their limit, because they now include a parent's data."""
    restored = config.model_copy(update={"disks": {name: config.disks[name] for name in disks}})
    for key, why in space_limit_warnings(restored, base_dir_of(context.file)):
        context.inform(logging.WARNING, f"{spell(key)}: {why}.")


def _with_source(change: Json, sources: Mapping[str, str]) -> Json:
    """Add to the preview of a new disk where its data will come from."""
    if change.get("kind") != "disk" or change["name"] not in sources:
        return change
    text = f"from {sources[change['name']]}"
    description = [*change["description"], f"Its data will come {text}"]
    return {**change, "details": [*change["details"], text], "description": description}
