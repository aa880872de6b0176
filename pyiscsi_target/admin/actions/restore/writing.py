"""The three ways in which a verified copy is written to a disk of the config.

Each is one function, whose "After step N" comments say what a crash at that point leaves behind.
Hosts never see a mixture of old and new data, and the restore can always be repeated, after a
reload if the path was edited. The next image that is created in a directory removes its leftover
temporary files. All functions block, and raise ExpectedError.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, aclosing, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from secrets import token_hex

from ....backup.destination import Image
from ....backup.restore.salvage import Content
from ....backup.restore.saved_config import SavedConfig
from ....config.model import Config
from ....config.pipe import base_dir_of
from ....disks.identity.detached import announce_new_image
from ....storage.file.new_file import TEMPORARY_PREFIX
from ....storage.schemes import image_path
from ....util.errors import ExpectedError
from ....util.files import discard
from ....util.long_lists import about_disks
from ....util.permissions import make_directories_for
from ....util.progress import Progress
from ...control import ControlError, Incoming, Json, answer_in, ask
from ...control.applied_config import running_config
from ...control.requests import BeginRestoreRequest
from ...control.responses import RestoreDiskResponse
from ...handlers.offline import ask_for_data
from ...handlers.restore.transfer import PIECE
from ..applying import reload_server
from ..context import ActionContext, Outcome
from ..disks.resize import sizes_in_config
from .identity_match import Adoption, IdentityMatch
from .recovery.execution import recreate_state_dir, warn_of_space_limits
from .running import RunningRestore, running_restore
from .standalone_image import remove_parent, require_unchanged, standalone_image


class Way(Enum):
    OVERWRITE = auto()  # the disk opens, so the server writes into it
    RECREATE = auto()  # its image is missing, so the command creates one
    REPLACE = auto()  # it has lost a parent, so the server swaps in a standalone image


@dataclass(frozen=True, slots=True)
class RestoredDisk:
    """A disk of the config, with the user's options for restoring it."""

    context: ActionContext
    config: Config
    name: str
    force: bool
    connected: bool
    is_specified: bool  # the user has specified a single backup, rather than a destination

    @property
    def file(self) -> Path:
        """The path of the disk's image file. A disk that is recreated or replaced has one."""
        file = image_path(self.config.disks[self.name].path, base_dir_of(self.context.file))
        assert file is not None
        return file

    def match(self, copy: Image) -> IdentityMatch:
        return IdentityMatch(
            self.config, self.name, copy, force=self.force, is_specified=self.is_specified
        )

    def adoption(self, way: Way, copy: Image) -> Adoption | None:
        return self.match(copy).adoption(is_new_image=way is not Way.OVERWRITE)

    def request(self, copy: Image, **options: object) -> Json:
        """Return the arguments of a `restore_disk` request."""
        options["connected"] = self.connected
        size_bytes = copy.entry.size_bytes
        return {"disk": self.name, "size_bytes": size_bytes, "force": self.force, **options}

    def examine(self, copy: Image, **options: object) -> RestoreDiskResponse:
        """Send a `restore_disk` request as a dry run, and return the server's response."""
        request = self.request(copy, dry_run=True, **options)
        response = self.context.ask(self.config, "restore_disk", opens=[self.name], **request)
        return RestoreDiskResponse.model_validate(response)

    def transfer(
        self, copy: Image, **options: object
    ) -> AbstractContextManager[tuple[Json, Incoming]]:
        """Send the `restore_disk` request, after which `send_copy` sends the data."""
        request = self.request(copy, needs_server=self.context.needs_server, **options)
        return ask_for_data(
            self.config, self.context.file, "restore_disk", opens=[self.name], **request
        )

    def expanding(self, size_bytes: int) -> AbstractContextManager[None]:
        """Write a larger `size` to the config, and revert it if the `with` block fails."""
        return sizes_in_config(self.context.file, self.config, {self.name: size_bytes})

    def is_served_from_elsewhere(self) -> bool:
        """Return whether the disk's path has been edited since the server last read the config."""
        running = running_config(self.context.file, self.config.server.state_dir, self.config)
        if (served := running.disks.get(self.name)) is None:
            return False
        return os.path.realpath(served.path) != os.path.realpath(self.config.disks[self.name].path)


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """What the restore of one disk will do. The preview prints it, and `write` carries it out."""

    disk: RestoredDisk
    way: Way
    content: Content
    adoption: Adoption | None
    before: RestoreDiskResponse
    seed: str | None  # the disk's identity, with which that of the copy is compared

    @property
    def copy(self) -> Image:
        return self.content.image

    @property
    def size_bytes(self) -> int:
        """The size of the disk while it is written, which is never smaller than it was."""
        configured_bytes = self.disk.config.disks[self.disk.name].size_bytes or 0
        return max(self.copy.entry.size_bytes, self.before.size_bytes, configured_bytes)

    def outcome(self) -> Outcome:
        """Return the errors and the facts, which the preview and the result share."""
        backup, size_bytes = self.copy.backup.path, self.copy.entry.size_bytes
        errors = tuple(f"{backup}: {problem}" for problem in self.content.problems)
        facts = {"disk": self.disk.name, "backup": str(backup), "size_bytes": size_bytes}
        return Outcome(errors=errors, result=facts)


def write_all(
    plans: Sequence[RestorePlan], again: Json, add_deleted: Callable[[], list[Outcome]]
) -> list[Outcome]:
    """Carry out the plans as one restore. `again` has the arguments that repeat it."""
    if not plans:
        return add_deleted()
    first = plans[0].disk
    request = BeginRestoreRequest(
        disks=[plan.disk.name for plan in plans],
        force=first.force,
        connected=first.connected,
        seeds={plan.disk.name: plan.copy.seed for plan in plans if plan.copy.seed},
        arguments=again,
    )
    with running_restore(first.context, request) as restore:
        outcomes = [write(plan, restore) for plan in plans]
        outcomes += add_deleted()  # last, because no marker can keep them offline
        restore.complete()
        # Shrink the disks last, so a crash can leave only zeroes at their ends.
        for plan in plans:
            if plan.size_bytes > plan.copy.entry.size_bytes:
                _shrink(plan.disk, plan.copy.entry.size_bytes)
    return outcomes


def write(plan: RestorePlan, restore: RunningRestore) -> Outcome:
    """Write one disk of a restore."""
    # Load the config again, because the restore of another disk may have changed it.
    disk = replace(plan.disk, config=plan.disk.context.load())
    match plan.way:
        case Way.OVERWRITE:
            _overwrite(disk, plan, restore)
        case Way.RECREATE:
            _recreate(disk, plan, restore)
        case Way.REPLACE:
            _replace(disk, plan, restore)
    line = about_disks(f"Restored {{disks}} from {plan.copy.backup.path}", disk.name)
    return replace(plan.outcome(), lines=(line,))


def _overwrite(disk: RestoredDisk, plan: RestorePlan, restore: RunningRestore) -> None:
    with disk.context.progress("restoring") as progress, ExitStack() as stack:
        progress(0, plan.copy.data_bytes)  # lets the user cancel before the disks are withheld
        # After step 1, durable markers keep the disks offline, even across a restart.
        restore.begin()
        # After step 2, the config and the disk have the new size. The data is sent after this
        # block, so that a failed transfer does not revert the size.
        with disk.expanding(plan.size_bytes):
            # The steps above may have waited for locks, and a cancellation can still undo them.
            progress(0, plan.copy.data_bytes)
            _, incoming = stack.enter_context(disk.transfer(plan.copy))
        try:
            # After step 3, the disk has the new data, flushed, and its old identity.
            send_copy(incoming, plan.content, progress, restore.note_data)
        except ExpectedError as error:
            raise ControlError(f'disk "{disk.name}" was not restored: {error}') from error
    # After step 4, the disk has the copy's identity as well as its data.
    if plan.adoption is not None:
        _adopt_identity(disk, plan)


def _recreate(disk: RestoredDisk, plan: RestorePlan, restore: RunningRestore) -> None:
    context, config, file = disk.context, disk.config, disk.file
    size_bytes = plan.size_bytes
    state_dir = config.server.state_dir
    make_directories_for(file.parent, state_dir)
    # After step 1, the data is in a temporary file, and the disk's image is still missing.
    with (
        ExitStack() as expanded,
        standalone_image(context, config, disk.name, plan.content, file, size_bytes),
    ):
        # After step 2, durable markers keep the disks offline, and the identity and the config are
        # ready for the missing image.
        restore.begin()
        if plan.adoption is not None:
            _adopt_identity(disk, plan)
        remove_parent(context, config, disk.name, plan.copy)
        expanded.enter_context(disk.expanding(size_bytes))
        # After step 3, which is the end of this block, the image exists, complete and durable.
    # Tell the server that we created this image. Otherwise, it would count as an attached one.
    announce_new_image(file, state_dir)
    warn_of_space_limits(context, config, [disk.name])
    # After step 4, a running server has the image open. It must reopen the disk if it had the
    # deleted file open, or expected a differencing image or another path.
    was_child = config.disks[disk.name].differencing_of is not None
    is_open = plan.before.is_open
    if is_open or was_child or disk.is_served_from_elsewhere():
        _reopen(disk, force=is_open)
    else:  # the resize makes the server open the disk now, instead of at its next retry
        with suppress(ControlError):
            ask(state_dir, "resize", disk=disk.name, size_bytes=size_bytes)


def _replace(disk: RestoredDisk, plan: RestorePlan, restore: RunningRestore) -> None:
    context, config = disk.context, disk.config
    size_bytes = plan.size_bytes
    new_file = disk.file.resolve().with_name(f"{TEMPORARY_PREFIX}{token_hex(4)}.tmp")
    try:
        # After step 1, the data is in a temporary file, and the disk is unchanged.
        with standalone_image(context, config, disk.name, plan.content, new_file, size_bytes):
            # After step 2, durable markers keep the disks offline, and a disk that was never served
            # has the copy's identity.
            restore.begin()
            if plan.adoption is Adoption.NEVER_SERVED:
                _adopt_identity(disk, plan)
            # After step 3, the config names no parent, which is valid for both the old and the new
            # image. The old image is still in place.
            remove_parent(context, config, disk.name, plan.copy)
        # Step 4 writes the new size to the config. The server then replaces the image atomically
        # and durably.
        with disk.expanding(size_bytes):
            request = disk.request(plan.copy, new_image=new_file.name)
            context.ask(config, "restore_disk", opens=[disk.name], **request)
    finally:
        discard(new_file)
    # After step 5, a disk that was created empty has the copy's identity as well as its data.
    if plan.adoption is Adoption.BEGAN_EMPTY:
        _adopt_identity(disk, plan)
    warn_of_space_limits(context, config, [disk.name])
    # After step 6, a running server knows that the disk has no parent, as it would after a restart.
    if config.disks[disk.name].differencing_of is not None:
        _reopen(disk, force=False)


def _reopen(disk: RestoredDisk, *, force: bool) -> None:
    try:
        errors = reload_server(
            replace(disk.context, reopened_disks=(disk.name,)), disk.config, force=force
        )
    except ControlError as error:
        raise ControlError(f"{disk.file} was restored, but is not being served: {error}") from error
    for text in errors or ():  # these errors are about other disks
        disk.context.inform(logging.WARNING, text)


def _adopt_identity(disk: RestoredDisk, plan: RestorePlan) -> None:
    """Give the disk the copy's identity atomically, unless the plan's reason no longer applies.

    The reason is checked again because copying the data can take a long time.
    """
    copy = plan.copy
    if disk.adoption(plan.way, copy) is not plan.adoption:
        return
    identity = SavedConfig.of(copy.backup).identities.get(copy.disk)
    if identity is None:
        raise ExpectedError(f'{copy.backup.path}: the WWN of disk "{copy.disk}" is not valid')
    recreate_state_dir(disk.config, disk.context.file)
    # `force` is safe: the user has accepted any connected initiators, or the disk was never ready.
    disk.context.ask(disk.config, "restore_identity", identities={disk.name: identity}, force=True)
    text = f'Disk "{disk.name}" has {disk.match(copy).describe_former_identity()}.'
    disk.context.inform(logging.INFO, text)


def _shrink(disk: RestoredDisk, size_bytes: int) -> None:
    context = disk.context
    config = context.load()
    try:
        with sizes_in_config(context.file, config, {disk.name: size_bytes}):
            context.ask(config, "resize", opens=[disk.name], disk=disk.name, size_bytes=size_bytes)
    except ExpectedError as error:
        text = f"The disk stays larger than its backup, with zeroes at the end: {error}"
        context.inform(logging.WARNING, text)


def send_copy(
    incoming: Incoming,
    chosen: Content,
    progress: Progress,
    before_sending: Callable[[], None] = lambda: None,
) -> None:
    """Send a copy's data to the server after a `restore_disk` request. Raises ExpectedError."""
    content = Content(chosen.image)

    def send(data: bytes) -> None:
        try:
            before_sending()
            incoming.send(data)
        except OSError as error:
            raise BrokenPipeError from error  # unlike an error of the backup's drive

    async def send_pieces() -> None:
        async with aclosing(content.pieces(progress)) as pieces:
            async for piece in pieces:
                assert piece.data is not None
                header = PIECE.pack(piece.offset_bytes, piece.length_bytes, 0, 0, len(piece.data))
                send(header + piece.data)

    # If sending fails, the server has aborted the restore, and its response below says why.
    with suppress(BrokenPipeError):
        asyncio.run(send_pieces())
        require_unchanged(chosen, content)
        send(PIECE.pack(0, 0, 0, 0, 0))
    try:
        answer_in(incoming.line())
    except OSError as error:
        raise ControlError("the server closed the connection; see its log") from error
