"""The action that restores a single disk from a backup."""

import asyncio
import logging
import os
from collections.abc import Mapping
from contextlib import ExitStack, aclosing, suppress
from dataclasses import replace
from pathlib import Path
from secrets import token_hex
from typing import Annotated, Literal, Self

from pydantic import Field

from ....backup.catalog import first_good
from ....backup.destination import (
    Backup,
    Image,
    is_backup,
    local_directory,
)
from ....backup.restore.recovery import Content, Inspector
from ....backup.restore.saved_config import SavedConfig
from ....backup.restore.selection import copies_of
from ....backup.verification import Progress, problems_of
from ....config.model import Config
from ....config.pipe import base_dir_of
from ....config.values import format_size
from ....disks.identity.detached import announce_new_image
from ....disks.identity.document import IdentityRecord, load_records
from ....disks.restore_marker import delete_marker
from ....server.reload.change import Detail, Difference, Predicate
from ....state.store import StateError, StateReader, require_state_dir
from ....storage.dirty_bitmap import BLOCK_BYTES
from ....storage.file.new_file import TEMPORARY_PREFIX
from ....storage.formats import ImageFormat
from ....storage.schemes import image_path
from ....util.errors import ExpectedError, UsageError
from ....util.files import discard
from ....util.permissions import make_directories_for
from ....util.remedy import Remedy
from ...control import ControlError, Incoming, Json, NotRunning, answer_in, ask
from ...control.applied_config import running_config
from ...handlers.offline import ask_for_data
from ...handlers.restore import PIECE
from ...jobs.backup_report import current_seeds, is_removed
from ..action import Action, Button, Disk, FormField, Text
from ..configs import listed, require_disk
from ..context import ActionContext, Outcome, change
from ..disks.new_disk import fresh_name
from ..disks.resize import sizes_in_config
from ..locks import Lock, disk_lock
from .backups import Folder, existing_backups
from .identity_match import IdentityMatch
from .other_copies import other_copies, where_else
from .recovery import recreate_state_dir, source_lock, warn_of_space_limits
from .recovery_sources import newer_data
from .restore_new_disk import restore_copy, restore_deleted
from .standalone_image import remove_parent, require_room, require_unchanged, standalone_image
from .web_backups import is_permitted, require_permitted_backup

_LOST_STATE = (
    "If the state directory was lost and this is the same disk, detach it and repeat the restore,"
    " which then brings back the WWN too"
)


class RestoreDisk(Action):
    """Replace the content of DISK with its newest intact copy in FOLDER.

    FOLDER is a destination or a single backup. Copies are found by the disk's WWN, so it may have
    been renamed. The server may be running: DISK is not ready while it is restored, and its hosts
    then receive a unit attention. The disk keeps its serial number, WWN, reservations, image format
    and snapshots. If its image or a parent is missing, a standalone image is written. If the state
    directory was lost too, the disk also gets back the serial number and WWN of the backup. A
    warning reports another destination that has a newer copy, or that is absent and may have one.

    If DISK has been deleted, it is added again with its format, settings, serial number and WWN,
    but without reservations. It is mapped to its old target if that still exists.
    """

    command = "backups restore"
    summary = "Restore one disk, a deleted disk or a copy from a backup."
    button = Button(
        "permitted backup",
        "Restore",
        'Restore disk "{disk}" from a backup',
        "Restore",
        destructive=True,
    )
    cancellable = True

    action: Literal["restore-disk"] = "restore-disk"
    folder: Folder
    disk: Annotated[Disk, FormField("Disk", choices="disks of backup")]
    as_copy: Annotated[
        bool,
        Field(
            description="Restore a new disk with a new WWN, and do not map it. DISK is not changed."
        ),
        FormField("Restore as", choices="original or copy"),
    ] = False
    name: Annotated[
        Text | None,
        Field(description="Name of the copy or of the deleted disk.  [default: DISK-copy or DISK]"),
        FormField("New name", choices="restored name"),
    ] = None
    connected: Annotated[
        bool,
        Field(
            description="Proceed although initiators are connected. Take the disk offline there."
        ),
    ] = False
    force: Annotated[
        bool,
        Field(
            description="Like --connected, but also accept a copy with another WWN, and let a"
            " running backup of the disk fail."
        ),
    ] = False
    damaged: Annotated[
        bool,
        Field(description="If there is no intact copy, restore the newest damaged one."),
        FormField("If the copy is damaged", choices="if damaged"),
    ] = False

    def for_web_ui(self, context: ActionContext) -> Self:
        """Also select one backup, so that no older copy than the previewed one is restored."""
        config, folder = context.load(), Path(self.folder)
        if is_permitted(config, folder):
            images = self._copies(config, existing_backups(local_directory(self.folder)))
            image = first_good(images) or images[0]
            if self._overwrites_with_earlier_disk(config, image):
                self._check_identity(config, image, current_seeds(config)[self.disk])
            folder = image.backup.path
        require_permitted_backup(config, folder, self.command)
        changes: Json = {"folder": str(folder)}
        if self.force and folder == Path(self.folder):
            chosen = Backup.load(folder).images.get(self.disk)
            if chosen is not None and self._overwrites_with_earlier_disk(config, chosen):
                # "Continue anyway" is meant for the connected hosts, and must not drop the WWN.
                changes |= {"force": False, "connected": True}
        return self.model_copy(update=changes)

    def _overwrites_with_earlier_disk(self, config: Config, image: Image) -> bool:
        if self.as_copy or self.name or self.disk not in config.disks:
            return False
        return IdentityMatch(config, self.disk, image).is_of_earlier_disk

    def _copies(self, config: Config, backups: list[Backup]) -> list[Image]:
        if self.name and not self.as_copy:  # another disk may have taken the deleted disk's name
            current = current_seeds(config)
            if deleted := [
                it for it in copies_of(self.disk, None, backups) if is_removed(it, current)
            ]:
                return deleted
        record = load_records(StateReader(config.server.state_dir)).get(self.disk, IdentityRecord())
        if not (images := copies_of(self.disk, record.seed or None, backups)):
            message = f'{local_directory(self.folder)}: contains no copy of disk "{self.disk}"'
            if known := sorted({name for backup in backups for name in backup.images}):
                raise UsageError(f"{message}, only of: {listed(known)}")
            if why := next(filter(None, (backup.error for backup in backups)), None):
                raise UsageError(f"{message} that can be read: {why}")
            raise UsageError(f"{message}, or of any other disk")
        if images[0].seed != record.seed:
            return images
        # Never fall back on another disk with this name, even if all of these are damaged.
        return [
            image
            for image in images
            if image.seed is None or record.had_seed(image.seed, image.manifest.time_s)
        ]

    def _changed_disk(self, config: Config) -> str:
        default = fresh_name(f"{self.disk}-copy", config.disks) if self.as_copy else self.disk
        return self.name or default

    def locks(self, config: Config) -> list[Lock]:
        return [disk_lock(config, self._changed_disk(config)), source_lock(self.folder)]

    def run(self, context: ActionContext) -> Outcome:
        config, folder = context.load(), local_directory(self.folder)
        try:
            images = self._copies(config, existing_backups(folder))
        except UsageError as error:
            raise UsageError(f"{error}{where_else(context, config, folder, self.disk)}") from error
        for image in images if context.dry_run else ():
            image.backup.verification.stores = "nothing"
        if self.as_copy:
            return restore_copy(context, images, self._changed_disk(config), damaged=self.damaged)
        if self.name is None and self.disk in config.disks:
            return self._restore_existing(context, config, images)
        if self.name is None and (name := _name_now(images[0], current_seeds(config))):
            return self._restore_renamed(context, config, images, name)
        return restore_deleted(context, images, self._changed_disk(config), damaged=self.damaged)

    def _restore_renamed(
        self, context: ActionContext, config: Config, images: list[Image], name: str
    ) -> Outcome:
        context.inform(logging.INFO, f'Disk "{self.disk}" is now named "{name}".')
        is_locked = name.casefold() == self.disk.casefold()
        with context.holding(config, [] if is_locked else [disk_lock(config, name)]):
            config, renamed = context.load(), self.model_copy(update={"disk": name})
            require_disk(config, context.file, name)  # it may have changed during the wait
            copies = renamed._copies(config, [image.backup for image in images])
            return renamed._restore_existing(context, config, copies)

    def _restore_existing(
        self, context: ActionContext, config: Config, images: list[Image]
    ) -> Outcome:
        """Restore a disk of the config: overwrite it, or write a new image to `file`."""
        seed = current_seeds(config)[self.disk]
        file = image_path(config.disks[self.disk].path, base_dir_of(context.file))
        is_missing = not (file is None or os.path.lexists(file) or file.is_relative_to("/dev"))
        if not is_missing and self._is_served_from_elsewhere(context, config):
            remedy = Remedy("Reload the config", "reload", config=str(context.file))
            message = f'the server does not use the new path of disk "{self.disk}" yet'
            raise ControlError(f"{message}; run: {remedy}").with_remedy(remedy)
        if not is_missing and not self._has_lost_parent(context, config, images[0]):
            file = None
        if file is not None and IdentityMatch(config, self.disk, images[0]).yields_if_recreated:
            require_state_dir(config.server.state_dir, base_dir_of(context.file))
            seed = images[0].seed
        if context.dry_run and context.from_web_ui:
            return self._preview_unread(context, config, images[0], seed, file)
        content, response = self._verified_copy(context, config, images, seed, file)
        image = content.image
        if context.dry_run:
            outcome = self._preview(image, response)
        else:
            outcome = self._restore(
                context, config, content, file, response, replaces=not is_missing
            )
        errors = tuple(f"{image.backup.path}: {problem}" for problem in content.problems)
        return replace(outcome, errors=errors).with_result(
            disk=self.disk, backup=str(image.backup.path), size_bytes=image.entry.size_bytes
        )

    def _has_lost_parent(self, context: ActionContext, config: Config, image: Image) -> bool:
        """Return whether overwriting the disk would leave it dependent on a lost file."""
        disk = config.disks[self.disk]
        if disk.image_format is ImageFormat.RAW or disk.read_only or disk.is_volatile:
            return False
        response = self._ask_about_replacing(context, config, image)
        return bool(response.get("has_lost_parent"))  # older servers do not report it

    def _ask_about_replacing(self, context: ActionContext, config: Config, image: Image) -> Json:
        """Return the server's dry run. Unlike `_check`, this does not require free space."""
        request = {**self._request(image), "dry_run": True, "file_is_missing": True}
        return context.ask(config, "restore_disk", opens=[self.disk], **request)

    def _is_served_from_elsewhere(self, context: ActionContext, config: Config) -> bool:
        """Return whether the disk's path has been edited since the server last read the config."""
        served = running_config(context.file, config.server.state_dir, config).disks.get(self.disk)
        if served is None:
            return False
        return os.path.realpath(served.path) != os.path.realpath(config.disks[self.disk].path)

    def _verified_copy(
        self,
        context: ActionContext,
        config: Config,
        images: list[Image],
        seed: str | None,
        file: Path | None,
    ) -> tuple[Content, Json]:
        """Return the copy to restore, and the server's response to the last check."""
        self._check_identity(config, images[0], seed)  # fail before reading for hours
        response = self._check(context, config, images[0], file)
        if response["harmful"] and not context.dry_run:
            raise ControlError(response["harmful"])
        content = self._choose(context, images)
        image = content.image
        if foreign := self._check_identity(config, image, seed):
            context.inform(logging.WARNING, f"{foreign}; it is used because of --force")
            if not self._takes_identity(IdentityMatch(config, self.disk, image), file):
                context.inform(logging.WARNING, f"The disk keeps its current WWN. {_LOST_STATE}.")
        elif image.disk != self.disk:
            context.inform(
                logging.INFO, f'In {image.backup.path}, the disk is named "{image.disk}".'
            )
        self._explain_choice(context, config, image)
        if file is None:
            self._require_space(context, config, content, response)
        else:
            self._explain_new_file(context, config, image, file, is_open=response["is_open"])
        response = self._check(context, config, image, file)
        if response["harmful"] and not context.dry_run:  # an initiator has connected meanwhile
            raise ControlError(response["harmful"])
        return content, response

    def _check_identity(self, config: Config, image: Image, seed: str | None) -> str | None:
        """Describe a copy with another identity. Raises ExpectedError unless it is forced."""
        text = self._other_identity(config, image, seed)
        if text is None or self.force:
            return text
        match = IdentityMatch(config, self.disk, image)
        if match.may_be_of_later_disk:
            raise ExpectedError(
                f'{image.backup.path}: its disk "{image.disk}" has another WWN, and may be a blank'
                " disk that was served while a drive was not mounted. To check it, restore it as a"
                " separate disk, with --as-copy"
            )
        if match.is_of_earlier_disk:
            raise ExpectedError(
                f'disk "{self.disk}" was created empty, and has no copy here, but an earlier disk'
                f" with its name and path has. To restore that, specify {image.backup.path}"
            )
        raise ExpectedError(
            f"{text}. {_LOST_STATE}. Otherwise, use --force to restore only the data, or --name"
            " to add it as a separate disk"
        )

    def _other_identity(self, config: Config, image: Image, seed: str | None) -> str | None:
        """Describe a copy whose identity is not `seed`, unless the user has evidently chosen it."""
        if seed is None or image.seed in (None, seed):
            return None
        match = IdentityMatch(config, self.disk, image)
        if match.is_own or self._replaces_empty_disk(match):
            return None
        return (
            f'{image.backup.path}: its disk "{image.disk}" has another WWN, so it may be another'
            f" disk or from another server (config {image.manifest.config} on"
            f" {image.manifest.host})"
        )

    def _replaces_empty_disk(self, match: IdentityMatch) -> bool:
        """Return whether the user has asked for the earlier disk. --force wants only its data."""
        if self.force or not match.is_of_earlier_disk:
            return False
        return is_backup(local_directory(self.folder))

    def _takes_identity(self, match: IdentityMatch, new_file: Path | None) -> bool:
        if new_file is not None and match.yields_if_recreated:
            return True
        return self._replaces_empty_disk(match)

    def _explain_choice(self, context: ActionContext, config: Config, image: Image) -> None:
        for text in other_copies(context, config, image):
            context.inform(logging.WARNING, text)
        match = IdentityMatch(config, self.disk, image)
        if self._replaces_empty_disk(match):
            context.explain(
                f'Disk "{self.disk}" was created empty in place of the disk in this backup, so it'
                f" will get {match.describe_former_identity()}. Do not continue on a copy of a"
                " server."
            )
            lost = f'Whatever hosts have written to the new disk "{self.disk}" will be overwritten.'
            context.inform(logging.WARNING, lost)
            for text in newer_data(context, config, self.disk, image):
                context.inform(logging.WARNING, text)

    def _explain_new_file(
        self, context: ActionContext, config: Config, image: Image, file: Path, *, is_open: bool
    ) -> None:
        """Point out what else changes if the image is created anew, and what may be newer."""
        match = IdentityMatch(config, self.disk, image)
        if match.yields_if_recreated:
            context.explain(
                f'Disk "{self.disk}" has never been served from this state directory, so it will'
                f" get {match.describe_former_identity()}. Do not continue on a copy of a"
                " server."
            )
        if (parent := config.disks[self.disk].differencing_of) is not None:
            context.explain(
                f"The new image will contain all data, and will no longer depend on {parent}."
                " differencing_of will be removed from the config."
            )
        is_replaced = os.path.lexists(file)
        if is_replaced:
            text = f'Disk "{self.disk}" has lost a parent, so a standalone image replaces {file}.'
            context.inform(logging.WARNING, text)
        if is_open:
            missing = "parent" if is_replaced else "image"
            context.inform(
                logging.WARNING,
                f'The server still has the missing {missing} of disk "{self.disk}" open, with its'
                " newest data. To keep that data, follow the disk's alert instead of restoring.",
            )
        for text in newer_data(context, config, self.disk, image):
            context.inform(logging.WARNING, text)

    def _request(self, image: Image) -> Json:
        request = {"disk": self.disk, "size_bytes": image.entry.size_bytes, "force": self.force}
        return {**request, "connected": True} if self.connected else request

    def _check(
        self, context: ActionContext, config: Config, image: Image, new_file: Path | None
    ) -> Json:
        """Raise ExpectedError if the image cannot be restored. Returns the server's response."""
        disk, entry = config.disks[self.disk], image.entry
        if entry.block_size not in (None, disk.block_size) or entry.size_bytes % disk.block_size:
            message = f'disk "{self.disk}" had another block_size in {image.backup.path}'
            raise UsageError(f"{message}; change the config first")
        request = {**self._request(image), "dry_run": True}
        if new_file is None:
            return context.ask(config, "restore_disk", opens=[self.disk], **request)
        require_room(config, context.file, self.disk, image, new_file)
        response: Json = {"users": [], "harmful": None, "size_bytes": 0, "is_open": False}
        with suppress(NotRunning):
            response = ask(config.server.state_dir, "restore_disk", file_is_missing=True, **request)
        record = load_records(StateReader(config.server.state_dir)).get(self.disk)
        served_bytes = (record and record.size_bytes) or 0
        return {**response, "size_bytes": max(response["size_bytes"], served_bytes)}

    def _require_space(
        self, context: ActionContext, config: Config, chosen: Content, response: Json
    ) -> None:
        """Compare the disk with the image, unless all of that fits. Raises ExpectedError."""
        entry, request = chosen.image.entry, self._request(chosen.image)
        blocks = entry.records if entry.whole_digest is None else entry.size_bytes // BLOCK_BYTES
        if blocks > response.get("spare_blocks", blocks):
            with (
                context.progress("comparing") as progress,
                ask_for_data(
                    config,
                    context.file,
                    "restore_disk",
                    opens=[self.disk],
                    needs_server=context.needs_server,
                    estimate=True,
                    **request,
                ) as (_, incoming),
            ):
                _send(incoming, chosen, progress)

    def _choose(self, context: ActionContext, images: list[Image]) -> Content:
        """Return the first copy that is intact, or with `damaged`, that has any data."""
        with context.progress("verifying") as progress:
            inspector = Inspector(context.inform, progress)
            for image in images:
                problems = inspector.known_problems(image) or inspector.read(image).problems
                for problem in problems:
                    context.inform(logging.WARNING, f"{image.backup.path}: {problem}")
                if not problems:
                    content = inspector.read(image)
                    if content.recovery_warning:
                        context.inform(logging.WARNING, content.recovery_warning)
                    return content
            if not self.damaged:
                raise ExpectedError(
                    f'no copy of disk "{self.disk}" is intact; use --damaged to restore one anyway'
                )
            for image in images:
                if not (content := inspector.read(image)).is_lost:
                    return content
        raise ExpectedError(f'no copy of disk "{self.disk}" has any intact data')

    def _preview(self, image: Image, response: Json) -> Outcome:
        old_bytes, new_bytes = response["size_bytes"], image.entry.size_bytes
        details: list[Detail] = [Predicate(f"will be restored from {image.backup.path}")]
        if old_bytes not in (0, new_bytes):
            details.append(Difference("size", format_size(old_bytes), format_size(new_bytes)))
        sessions = [f"{one} must rescan the disk afterwards" for one in response["users"]]
        return Outcome(
            changes=(change("changed", f'disk "{self.disk}"', details, sessions),),
            harmful=(response["harmful"],) if response["harmful"] else (),
        )

    def _preview_unread(
        self,
        context: ActionContext,
        config: Config,
        image: Image,
        seed: str | None,
        file: Path | None,
    ) -> Outcome:
        """Preview for the web UI, which cannot wait for the copy to be verified."""
        response = self._check(context, config, image, file)
        outcome = self._preview(image, response)
        context.explain(
            f'The copy will be verified first. Then all data on disk "{self.disk}" will be'
            " overwritten. If you cancel during that step, the disk stays offline until you restore"
            " it again."
        )
        for problem in problems_of(image):
            context.explain(f"In this backup, {problem}")
        self._explain_choice(context, config, image)
        if file is not None:
            self._explain_new_file(context, config, image, file, is_open=response["is_open"])
        if foreign := self._other_identity(config, image, seed):
            if IdentityMatch(config, self.disk, image).may_be_of_later_disk:
                self._check_identity(config, image, seed)  # instead of offering "Continue anyway"
            if not self.force:
                reason = (
                    f"{foreign}. {_LOST_STATE}. To keep both disks, go back and enter a new name"
                )
                return replace(outcome, harmful=(*outcome.harmful, reason))
            context.explain(foreign)
        return outcome

    def _restore(
        self,
        context: ActionContext,
        config: Config,
        content: Content,
        file: Path | None,
        response: Json,
        *,
        replaces: bool,
    ) -> Outcome:
        size_bytes = content.image.entry.size_bytes
        largest = max(size_bytes, response["size_bytes"], config.disks[self.disk].size_bytes or 0)
        if file is None:
            self._overwrite(context, config, content, largest)
            # Only now, so that hosts never see an empty disk with the old WWN
            self._restore_identity(context, config, content.image, file)
        elif replaces:
            self._replace(context, config, content, file, largest)
        else:
            self._recreate(context, config, content, file, largest, is_open=response["is_open"])
        if largest > size_bytes:
            self._shrink(context, size_bytes)
        return Outcome((f'Restored disk "{self.disk}" from {content.image.backup.path}.',))

    def _overwrite(
        self, context: ActionContext, config: Config, chosen: Content, size_bytes: int
    ) -> None:
        request = self._request(chosen.image)
        with suppress(StateError):  # no server would start with this directory either
            recreate_state_dir(config, context.file)  # for the marker of an interrupted restore
        with context.progress("restoring") as progress, ExitStack() as stack:
            # This block locks the config, so it ends before the transfer.
            with sizes_in_config(context.file, config, {self.disk: size_bytes}):
                progress(0, size_bytes)  # the last chance to cancel while the disk is unchanged
                _, incoming = stack.enter_context(
                    ask_for_data(
                        config,
                        context.file,
                        "restore_disk",
                        opens=[self.disk],
                        needs_server=context.needs_server,
                        **request,
                    )
                )
            try:
                _send(incoming, chosen, progress)
            except ExpectedError as error:
                message = f'disk "{self.disk}" stays offline until it is restored again: {error}'
                raise ControlError(message) from error

    def _recreate(
        self,
        context: ActionContext,
        config: Config,
        chosen: Content,
        file: Path,
        size_bytes: int,
        *,
        is_open: bool,
    ) -> None:
        """Create the missing file of the disk."""
        is_child = config.disks[self.disk].differencing_of is not None
        make_directories_for(file.parent, config.server.state_dir)
        with (
            ExitStack() as resized,
            standalone_image(context, config, self.disk, chosen, file, size_bytes),
        ):
            # Before the file appears, because the server may then open it at any moment
            self._restore_identity(context, config, chosen.image, file)
            remove_parent(context, config, self.disk, chosen.image)
            resized.enter_context(sizes_in_config(context.file, config, {self.disk: size_bytes}))
        announce_new_image(file, config.server.state_dir)
        delete_marker(config.server.state_dir, self.disk)
        warn_of_space_limits(context, config, [self.disk])
        # The server may still have the deleted file open, or expect a child or another path.
        if is_open or is_child or self._is_served_from_elsewhere(context, config):
            self._reopen(context, config, file, force=is_open)
        else:  # this opens the disk without waiting for the server's next attempt
            with suppress(ControlError):
                ask(config.server.state_dir, "resize", disk=self.disk, size_bytes=size_bytes)

    def _replace(
        self, context: ActionContext, config: Config, chosen: Content, file: Path, size_bytes: int
    ) -> None:
        """Have the server, which holds the lock, replace an image that has lost a parent."""
        new_file = file.resolve().with_name(f"{TEMPORARY_PREFIX}{token_hex(4)}.tmp")
        image = chosen.image
        request = {**self._request(image), "new_image": new_file.name}
        try:
            with standalone_image(context, config, self.disk, chosen, new_file, size_bytes):
                if harmful := self._ask_about_replacing(context, config, image)["harmful"]:
                    raise ControlError(harmful)  # an initiator has connected meanwhile
                if IdentityMatch(config, self.disk, image).yields_if_recreated:
                    self._restore_identity(context, config, image, file)  # before it is served
                remove_parent(context, config, self.disk, image)
            with sizes_in_config(context.file, config, {self.disk: size_bytes}):
                context.ask(config, "restore_disk", opens=[self.disk], **request)
        finally:
            discard(new_file)
        # An empty disk gets the old WWN only now that it has the data.
        self._restore_identity(context, config, image, None)
        warn_of_space_limits(context, config, [self.disk])
        if config.disks[self.disk].differencing_of is not None:
            self._reopen(context, config, file, force=False)

    def _reopen(self, context: ActionContext, config: Config, file: Path, *, force: bool) -> None:
        try:
            errors = replace(context, reopened_disks=(self.disk,)).reload(config, force=force)
        except ControlError as error:
            raise ControlError(f"{file} was restored, but is not being served: {error}") from error
        for text in errors or ():  # about other disks
            context.inform(logging.WARNING, text)

    def _restore_identity(
        self, context: ActionContext, config: Config, image: Image, file: Path | None
    ) -> None:
        match = IdentityMatch(config, self.disk, image)
        if not self._takes_identity(match, file):
            return
        identity = SavedConfig.of(image.backup).identities.get(image.disk)
        if identity is None:
            raise ExpectedError(f'{image.backup.path}: the WWN of disk "{image.disk}" is not valid')
        recreate_state_dir(config, context.file)
        # Any connected initiators have been accepted, or have never found the disk ready.
        context.ask(config, "restore_identity", identities={self.disk: identity}, force=True)
        text = f'Disk "{self.disk}" has {match.describe_former_identity()}.'
        context.inform(logging.INFO, text)

    def _shrink(self, context: ActionContext, size_bytes: int) -> None:
        config = context.load()
        try:
            with sizes_in_config(context.file, config, {self.disk: size_bytes}):
                context.ask(
                    config, "resize", opens=[self.disk], disk=self.disk, size_bytes=size_bytes
                )
        except ExpectedError as error:
            text = f"The disk stays larger than its backup, with zeroes at the end: {error}"
            context.inform(logging.WARNING, text)


def _name_now(image: Image, seeds: Mapping[str, str | None]) -> str | None:
    """Return the configured disk that has the identity of an image."""
    return next((name for name, seed in seeds.items() if seed and seed == image.seed), None)


def _send(incoming: Incoming, chosen: Content, progress: Progress) -> None:
    """Send an image after a `restore_disk` request. Raises ExpectedError."""
    content = Content(chosen.image)

    async def send_pieces() -> None:
        async with aclosing(content.pieces()) as pieces:
            async for piece in pieces:
                assert piece.data is not None
                header = PIECE.pack(piece.offset_bytes, piece.length_bytes, 0, 0, len(piece.data))
                incoming.send(header + piece.data)
                progress(piece.offset_bytes, chosen.image.entry.size_bytes)

    with suppress(OSError):  # the server has failed, and its response says why
        asyncio.run(send_pieces())
        require_unchanged(chosen, content)
        incoming.send(PIECE.pack(0, 0, 0, 0, 0))
    try:
        answer_in(incoming.line())
    except OSError as error:
        raise ControlError("the server closed the connection; see its log") from error
