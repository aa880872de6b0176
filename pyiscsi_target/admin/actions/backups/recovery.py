"""Adds disks from a backup to a server: a deleted disk, a copy, or all disks of a lost server.

The images are written to a temporary directory next to the other images. One edit of the config
then adds everything, so a recovery that is interrupted has added nothing and can be repeated.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ....backup.destination import UNFINISHED, Backup, Image, is_backup, local_directory, locked
from ....backup.manifest import DISKS
from ....backup.output_file import FileSystem
from ....backup.restore.saved_config import UNIQUE_KEYS, SavedConfig, Table
from ....backup.restore.selection import Candidate, most_complete
from ....backup.restore.server import ImageRestore, Restored, RestoreOptions
from ....backup.verification import Progress, problems_of
from ....config.create import numbers
from ....config.edit import ConfigEdit, add_disk
from ....config.model import Config
from ....config.pipe import base_dir_of
from ....disks.detached import announce_new_image, take_announcement
from ....disks.reserves import least_reserves
from ....state.store import StateStore, require_state_dir
from ....storage.directories import nearest_existing
from ....storage.file.allocation import space_used
from ....storage.file.durability import sync_directory
from ....storage.file.errors import open_error
from ....storage.file.new_file import TEMPORARY_PREFIX
from ....storage.formats import ImageFormat
from ....storage.open import require_creatable
from ....storage.space import SpacePlan
from ....util.errors import ExpectedError
from ....util.files import LONG_RETRY_S, discard, remove_tree, rename
from ....util.permissions import make_directories_for
from ....util.times import local_datetime
from ...control import Json
from ...jobs.backup_client import server_reserves
from ..configs import relative_path
from ..context import ActionContext, Inform, Outcome
from ..disks.new_disk import directories_for_new_images, take_name
from ..locks import Lock, backups_lock


@dataclass(frozen=True, slots=True)
class Additions:
    """An edit that adds restored disks. `files` is closed when it has ended."""

    context: ActionContext
    edit: ConfigEdit
    saved: SavedConfig
    restored: Restored
    files: ExitStack
    _directory: Path
    _moves: dict[str, tuple[Image, Path, Json | None]]  # by new name, with the identity to adopt

    def add_disk(self, image: Image, name: str, table: Table, state: Json | None) -> Path:
        """Add a disk with the settings in `table`, and return the path of its image.

        `state` has the optional arguments of `adopt_identity`, or is None for a new identity.
        """
        image_format, entry = self.restored.formats[image.disk], image.entry
        path = self._unused_path(name, image_format)
        keys = {key: one for key, one in table.items() if key not in ("path", "block_size")}
        if image_format is not ImageFormat.RAW and entry.physical_block_size is not None:
            keys["physical_block_size"] = entry.physical_block_size
        if entry.fixed and not entry.thin:
            keys["thin"] = False
        if state is None:
            keys = {key: one for key, one in keys.items() if key not in UNIQUE_KEYS}
        elif (identity := self.saved.identities.get(image.disk)) is None:
            text = f'The backup has no record of the WWN of disk "{name}", so it gets a new one.'
            self.context.inform(logging.WARNING, text)
            state = None
        else:
            state = {**state, "identity": identity}
        add_disk(
            self.edit.document,
            name,
            relative_path(path, self.context.file),
            table.get("block_size", 512),
            "raw" if image_format is ImageFormat.RAW else None,  # its data may look like an image
            other_keys=keys,
        )
        self._moves[name] = image, path, state
        return path

    def _unused_path(self, name: str, image_format: ImageFormat) -> Path:
        paths = (self._directory / f"{name}{one}{image_format.value}" for one in numbers())
        used = {disk.path for disk in self.edit.config.disks.values()}
        used |= {str(path) for _, path, _ in self._moves.values()}
        while os.path.lexists(path := next(paths)) or str(path) in used:
            text = f"{path} already exists and is not replaced. It may have newer data."
            self.context.inform(logging.WARNING, text)
        return path

    def commit(self, staged: Path, undo: ExitStack) -> None:
        """Move the images out of `staged`, and store the identities. A dry run only checks."""
        context, config = self.context, self.edit.config
        for name, (image, path, state) in self._moves.items():
            if not context.dry_run:
                suffix = self.restored.formats[image.disk].value
                rename(staged / DISKS / f"{image.disk}{suffix}", path, LONG_RETRY_S)
                undo.callback(discard, path)
                sync_directory(path.parent)
                announce_new_image(path, config.server.state_dir)
                undo.callback(take_announcement, path, config.server.state_dir)
            if state is None:
                take_name(context, config, name)
            else:
                context.ask(config, "adopt_identity", disk=name, dry_run=context.dry_run, **state)


def source_lock(folder: str) -> Lock:
    """Return the lock that keeps a destination, or a single backup, from being deleted."""
    path = local_directory(folder)
    return backups_lock(path.parent if is_backup(path) else path, shared=True)


class Recovery:
    """Restores the best of several backups. `add` edits the config, and describes the result."""

    def __init__(
        self, context: ActionContext, add: Callable[[Additions], Outcome], *, damaged: bool
    ) -> None:
        self._context, self._add, self._damaged = context, add, damaged
        self._config = context.load()
        self._directory = directories_for_new_images(self._config, context.file)[0]
        self._staged = self._directory / f"{TEMPORARY_PREFIX}{context.file.stem}" / UNFINISHED

    def run(self, candidates: Sequence[Candidate]) -> Outcome:
        """Restore, or preview that in a dry run. Raises ExpectedError."""
        context, likely = self._context, most_complete(candidates)
        for one in candidates:
            one.backup.verification.stores = "nothing" if context.dry_run else "damage"
        if context.dry_run and context.from_web_ui:  # it cannot wait for the images to be read
            problems = (text for image in likely.images for text in problems_of(image))
            for problem in (*likely.gaps, *problems):
                context.explain(f"In this backup, {problem}")
            return self._commit(context, self._images(context).plan(likely))
        quiet = replace(context, dry_run=True, inform=lambda level, text: None)
        self._commit(quiet, self._images(quiet).plan(likely))  # fail before reading for hours
        previewed = {image.disk for image in likely.images if image.is_good}
        with nullcontext() if context.dry_run else self._staging():
            with context.progress("verifying" if context.dry_run else "copying") as progress:
                restored = self._images(context, progress).best_of(candidates)
            # The damage is now recorded, so the next preview can select an older backup.
            if context.from_web_ui and not previewed.issubset(restored.disks):
                why = "; ".join(restored.problems)
                raise ExpectedError(f"{restored.backup}: nothing was restored: {why}")
            return self._commit(context, restored)

    def _images(self, context: ActionContext, progress: Progress = lambda *_: None) -> ImageRestore:
        def configure(backup: Backup, formats: Mapping[str, ImageFormat], _: Inform) -> Config:
            if not context.dry_run:
                make_directories_for(self._staged / DISKS, self._config.server.state_dir)
            return SavedConfig.of(backup).config

        directory, image = self._directory, self._directory / DISKS
        require_creatable(image, base_dir_of(context.file))
        file_system = FileSystem.probe(nearest_existing(directory))
        reserves = {**least_reserves(image), **server_reserves(self._config, image)}
        with suppress(OSError, KeyError):  # a real run deletes what an interrupted one has left
            leftovers = (self._staged / DISKS).iterdir()
            reserves[file_system.device] -= sum(space_used(one, one.stat()) for one in leftovers)
        space = SpacePlan(directory, "the restored disks", reserves)
        options = RestoreOptions(
            directory, original_format=True, includes_damaged=self._damaged, dry_run=context.dry_run
        )
        return ImageRestore(
            self._staged, options, file_system, space, configure, context.inform, progress
        )

    def _commit(self, context: ActionContext, restored: Restored) -> Outcome:
        backup = restored.source.backup
        assert backup.manifest is not None
        made = f"{local_datetime(backup.manifest.time_s):%Y-%m-%d %H:%M %Z}"
        context.explain(f"The backup of {made} will be verified and restored: {backup.path}")
        saved = SavedConfig.of(backup)
        with ExitStack() as undo, ExitStack() as files, context.edit() as edit:
            additions = Additions(context, edit, saved, restored, files, self._directory, {})
            result = self._add(additions)
            if not context.dry_run:  # a detached disk must not lose its identity for nothing
                replace(context, dry_run=True).apply(edit, "")
            additions.commit(self._staged, undo)
            try:
                outcome = context.apply(edit, result.lines[0])
            except KeyboardInterrupt:  # the server may be serving the images already
                undo.pop_all()
                raise
            undo.pop_all()
        if not context.dry_run:
            outcome = replace(outcome, lines=(*outcome.lines, *result.lines[1:]))
        errors = (f"{backup.path}: {problem}" for problem in restored.problems)
        outcome = replace(outcome, errors=(*errors, *outcome.errors))
        return outcome.with_result(backup=str(backup.path), **result.result)

    @contextmanager
    def _staging(self) -> Iterator[None]:
        """Lock the temporary directory, which removes what an interrupted recovery has left."""
        state_dir, directory = self._config.server.state_dir, self._staged.parent
        if not state_dir.is_dir():  # the first server must find the identities
            base_dir = base_dir_of(self._context.file)
            require_state_dir(state_dir, base_dir, is_first_start=not self._config.disks)
            StateStore(state_dir).close()
        try:
            make_directories_for(directory, state_dir)
            with ExitStack() as cleanup, locked(directory):
                cleanup.callback(remove_tree, directory)
                yield
        except OSError as error:
            raise open_error(error, str(directory)) from error
