"""The `rescue` request: decides which disks get their lost files back (`maintenance.rescue`)."""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from ...backup.originals import backup_with
from ...config.load import ConfigError, config_from_text, read_text
from ...config.model import Config, DiskConfig
from ...disks.backends.lost_files import LostFile
from ...disks.dependents.lookup import Dependents
from ...disks.disk import ServedDisk
from ...disks.in_parallel import for_each
from ...disks.maintenance.rescue import Rescue, Step, plan_steps
from ...disks.maintenance.reserves import measure_reserves
from ...disks.operation_locks import Scope
from ...disks.served import ServedDisks
from ...log import log_event
from ...storage.base import StorageError
from ...storage.file.engine import FileIo
from ...storage.file.new_file import data_bytes
from ...storage.formats import ImageFormat, format_of
from ...storage.images.orphans import listed, unlocked
from ...storage.space import Reserves
from ...storage.vhd.layout import read_origin
from ...storage.vhdx.metadata import read_header_and_metadata
from ...util.files import FileId
from ...util.threads import run_in_thread
from ..control import ControlError, Json
from ..control.dispatcher import PROGRESS_INTERVAL_S
from ..control.messages import on_progress, unknown_disk
from ..control.requests import RescueRequest, describe_disks
from ..control.responses import RescuedFile, RescueResponse
from .sessions import initiators_of

EXAMINE_TIMEOUT_S = 5.0  # for a disk whose file system may hang

_ELSEWHERE = (
    "Do not stop the server. You can also save the data to another drive, with `backup` or, if"
    " new disks are created there, with `disk clone`"
)

_log = logging.getLogger(__name__)


class RescueRequests:
    """Runs rescues. A shutdown waits for them, so as not to close the only copy of the data."""

    def __init__(
        self, disks: ServedDisks, config_file: Path | None, is_stopping: Callable[[], bool]
    ) -> None:
        self._disks = disks
        self._config_file = config_file
        self._is_stopping = is_stopping
        self._running: set[asyncio.Task[RescueResponse]] = set()

    async def answer(self, request: RescueRequest) -> Json:
        """Put back the lost files of the requested disks, or of all disks if none is named.

        A failure on one disk does not affect the others.
        """
        if self._is_stopping():
            raise ControlError("the server is stopping; nothing was changed")
        rescue = _Request(self._disks, request, self._is_stopping)
        task = asyncio.create_task(rescue.run(self._config_file))
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return (await asyncio.shield(task)).report()

    async def finished(self) -> None:
        """Wait until no rescue is running."""
        while self._running:
            hint = "the server will stop when it has rescued the lost files"
            log_event(_log, logging.WARNING, "waiting_for_control_request", hint=hint)
            await asyncio.wait(self._running)


class _Request:
    """One request, from the search for lost files to the response."""

    def __init__(
        self, disks: ServedDisks, request: RescueRequest, is_stopping: Callable[[], bool]
    ) -> None:
        self._disks = disks
        self._request = request
        self._is_stopping = is_stopping
        self._response = RescueResponse(files=[], errors={}, not_ready=[], warnings=[])
        # The amount of data in each lost file that has yet to be copied.
        self._unsaved_bytes: dict[FileId, int] = {}
        # The space that a dry run's copies would need, by device.
        self._previewed_bytes: dict[int, int] = {}
        self._loop = asyncio.get_running_loop()
        self._report_at_s = 0.0

    async def run(self, config_file: Path | None) -> RescueResponse:
        configured = await run_in_thread(partial(_configured_disks, config_file))
        lost = await self._search(self._selected())
        lost_ids = {file.id for files in lost.values() for file in files}
        opened = [disk for disk in self._disks.by_name.values() if disk.store is not None]
        locked = [disk for disk in opened if disk.backend.files.ids & lost_ids]
        # If another file has taken the path of a disk's lost file, rescue that disk last. The other
        # file may belong to a second disk, whose rescue moves it away.
        disks = [disk for disk in locked if disk in lost]
        disks.sort(key=lambda disk: any(file.is_replaced for file in lost[disk]))
        others = {disk.name for disk in locked}.difference(self._request.disks)
        activity = f"rescuing {describe_disks([disk.name for disk in disks])}"
        with self._disks.locks.hold_now(Scope.of(others), activity):
            reserves, _ = await measure_reserves(self._disks)
            for disk in disks:
                with self._recording_errors(disk):
                    _require_same_path(disk, configured.get(disk.name, disk.config))
                    await self._rescue(disk, locked, reserves)
            await self._disks.probe(first={disk.name for disk in locked})
        return self._response

    def _selected(self) -> list[ServedDisk]:
        served = self._disks.by_name
        for name in self._request.disks:
            if name not in served:
                raise unknown_disk(name, served)
        return [served[name] for name in dict.fromkeys(self._request.disks or served)]

    async def _search(self, disks: Collection[ServedDisk]) -> dict[ServedDisk, Sequence[LostFile]]:
        lost: dict[ServedDisk, Sequence[LostFile]] = {}

        async def examine(disk: ServedDisk) -> None:
            if disk.why_not_ready is not None:
                self._response.not_ready.append(disk.name)
            with self._recording_errors(disk):
                if files := await _lost_files(disk):
                    lost[disk] = files
                    self._unsaved_bytes.update(await run_in_thread(partial(_data_to_copy, files)))

        await for_each(disks, examine)
        return lost

    @contextmanager
    def _recording_errors(self, disk: ServedDisk) -> Iterator[None]:
        errors = self._response.errors
        try:
            yield
        except TimeoutError:
            errors[disk.name] = "its storage is not responding; try again when it recovers"
        except StorageError as error:
            errors[disk.name] = f"{error}. {_ELSEWHERE}"
        except ControlError as error:
            errors[disk.name] = str(error)

    async def _rescue(
        self, disk: ServedDisk, locked: Sequence[ServedDisk], reserves: Reserves
    ) -> None:
        await self._report(0, 1)  # raises if the command has been cancelled
        lost = await _lost_files(disk)  # search again, now that the disk is locked
        done = self._response.files
        # In a dry run, skip the files that were already previewed for another disk, because a real
        # run would have put them back by now.
        if self._request.dry_run:
            previewed = {file.path for file in done}
            lost = [file for file in lost if str(file.path) not in previewed]
        for file in lost:
            await self._require_rescuable(disk, file)
        steps = await run_in_thread(partial(plan_steps, lost))
        needed_bytes = self._previewed_bytes if self._request.dry_run else {}
        rescue = Rescue(disk, locked, reserves, self._progress, partial(_require_no_hosts, disk))
        await run_in_thread(partial(rescue.check, steps, needed_bytes))
        if any(step.is_copied and not step.lost.file.read_only for step in steps):
            _require_no_hosts(disk)
        for step in steps:
            if not self._request.dry_run:
                await self._run_step(rescue, step)
            done.append(_describe(disk, step))
        if not self._request.dry_run and (left := await _lost_files(disk)):
            raise ControlError(f"{left[0]}; see `status`")

    async def _run_step(self, rescue: Rescue, step: Step) -> None:
        own = step.lost.id
        self._unsaved_bytes.pop(own, None)
        for other, size_bytes in self._unsaved_bytes.items():
            # A file without an ID may be on any device.
            if isinstance(other, Path) or isinstance(own, Path) or other[0] == own[0]:
                step.later_bytes += size_bytes
        await rescue.run(step)
        log_event(_log, logging.INFO, "file_rescued", disk=rescue.disk.name, path=step.lost.path)
        if not step.keeps_reserved_space:
            self._response.warnings.append(
                f"{step.lost.path} has all of its data, but its preallocated space did not fit."
                f' Writes to disk "{rescue.disk.name}" can now fail if its drive fills up.'
            )

    async def _require_rescuable(self, disk: ServedDisk, file: LostFile) -> None:
        if file.other_remedy is not None:
            raise ControlError(f"{file}. {file.other_remedy.removesuffix('.')}")
        if file.is_replaced and file.is_redirected:
            async with asyncio.timeout(EXAMINE_TIMEOUT_S):
                await run_in_thread(partial(_require_replaceable, file, disk.full_config))
        if file.is_replaced and not self._request.disks:
            raise ControlError(
                f"another file is at {file.path}, which may be deliberate. To rename that one and"
                f" put the served one back, name the disk: `disk rescue {disk.name}`"
            )

    def _progress(self, done_bytes: int, total_bytes: int) -> None:
        """Call `_report` from a thread."""
        if done_bytes == total_bytes or self._loop.time() >= self._report_at_s:
            self._report_at_s = self._loop.time() + PROGRESS_INTERVAL_S
            report = self._report(done_bytes, total_bytes)
            asyncio.run_coroutine_threadsafe(report, self._loop).result()

    async def _report(self, done_bytes: int, total_bytes: int) -> None:
        """Report the progress. Raises ControlError if the command has been cancelled."""
        try:
            if (report := on_progress.get()) is not None:
                report(done_bytes, total_bytes)
        except ControlError:
            # During a shutdown, finish the rescue even if the command has gone, because whatever
            # stops the server may have ended the command too.
            if not self._is_stopping():
                raise


async def _lost_files(disk: ServedDisk) -> Sequence[LostFile]:
    async with asyncio.timeout(EXAMINE_TIMEOUT_S):
        return await run_in_thread(disk.find_lost_files)


def _require_replaceable(lost: LostFile, config: Config) -> None:
    """Raise ControlError unless a link now leads to a copy of the lost file. Blocking."""
    link = Path(lost.file.name)
    dependents = Dependents([config], backup_with)
    if backup_with(lost.path) is not None:
        what = "is part of a backup"
    elif children := dependents.children_of(lost.path):
        what = f"is the parent of {listed(children)}"
    elif not _is_copy(lost):
        what = "is another image"
    else:
        return
    raise ControlError(
        f"{link} now leads to {lost.path}, which a rescue must not replace, because it {what};"
        " remove the link or undo its change, and try again"
    )


def _is_copy(lost: LostFile) -> bool:
    """Return whether the file at a lost file's path evidently is that image, moved. Blocking."""
    if lost.path.name != Path(lost.file.name).name:
        return False
    assert isinstance(lost.file, FileIo)
    with suppress(OSError, StorageError), unlocked(lost.path) as found:
        return _lineage(found) == _lineage(lost.file)
    return False


def _lineage(file: FileIo) -> object:
    """Return a value that an image shares with its copies, even after it has been written to."""
    match format_of(Path(file.name)):
        case ImageFormat.VHDX:
            _, metadata = read_header_and_metadata(file)
            return metadata.disk_id, metadata.has_parent  # a child inherits its parent's ID
        case ImageFormat.VHD:
            return read_origin(file.read_blocking, file.size_bytes, file.name).footer.unique_id
    return file.size_bytes


def _data_to_copy(files: Sequence[LostFile]) -> dict[FileId, int]:
    """Return the bytes of data in each file that cannot be renamed back. Blocking."""
    sizes_bytes = {}
    for lost in files:
        if lost.other_remedy is None and not lost.can_rename:
            with suppress(OSError):  # the file's rescue will report the error
                sizes_bytes[lost.id] = data_bytes(lost.file.fd)
    return sizes_bytes


def _configured_disks(file: Path | None) -> Mapping[str, DiskConfig]:
    """Return the disks that the next reload or start would serve. Blocking."""
    if file is not None:
        # The command has already loaded the config and dealt with any errors.
        with suppress(ConfigError):
            return config_from_text(file, read_text(file)).disks
    return {}


def _require_same_path(disk: ServedDisk, configured: DiskConfig) -> None:
    """Raise ControlError if the disk's `path` has been edited in the config file.

    The next reload would then serve another file instead of the rescued image.
    """
    if configured.path == disk.config.path:
        return
    raise ControlError(
        f"its `path` in the config is now {configured.path}, so the next reload or start would not"
        f" serve the rescued image. Do not stop the server. Set `path` back to {disk.config.path},"
        " and then try again"
    )


def _require_no_hosts(disk: ServedDisk) -> None:
    if hosts := initiators_of(disk.unit):
        raise ControlError(
            f"its image must be copied, but it is in use by {' and '.join(hosts)}. Shut down or"
            " disconnect the initiators, but not the server, and then try again"
        )


def _describe(disk: ServedDisk, step: Step) -> RescuedFile:
    lost = step.lost
    return RescuedFile(
        disk=disk.name,
        path=str(lost.path),
        copied=step.is_copied,
        still_open=step.is_copied and lost.file.read_only,
        moved_to=str(lost.moved_to) if lost.moved_to else None,
        set_aside=str(step.set_aside) if step.set_aside else None,
    )
