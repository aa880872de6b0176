"""One run of a snapshot job: take a snapshot, then delete the job's expired ones.

It sends the same control requests as the commands do, so it waits for a busy disk like them.
"""

import time
from functools import partial
from itertools import count
from pathlib import Path
from threading import Event

from ...config.backup_jobs import SnapshotJobConfig
from ...config.model import Config
from ...config.pipe import base_dir_of
from ...storage.base import StorageError
from ...storage.images.snapshots import Snapshot, list_snapshots
from ...storage.schemes import image_path
from ...util.errors import ErrorKind, ExpectedError
from ...util.threads import run_in_thread
from ..control import ControlError, ask
from ..control.messages import on_progress
from .process import RunResult


async def run_snapshot_job(name: str, config: Config, file: Path) -> RunResult:
    """Run the job and return its result. Cancellation stops a deletion, which the next run ends."""
    stopped = Event()
    try:
        return await run_in_thread(partial(_run, name, config, file, stopped))
    finally:
        stopped.set()


def _run(name: str, config: Config, file: Path, stopped: Event) -> RunResult:
    def require_running(done_bytes: int = 0, total_bytes: int = 0) -> None:
        if stopped.is_set():
            raise ControlError("the job was stopped")

    def request(request: str, disks: list[str], snapshot: str) -> None:
        require_running()
        ask(config.server.state_dir, request, disks=disks, snapshot=snapshot, job=name)

    def snapshots_of(disk: str) -> list[Snapshot]:
        image = disk in config.disks and image_path(config.disks[disk].path, base_dir_of(file))
        return list_snapshots(image.resolve()) if image else []

    on_progress.set(require_running)
    job, result = config.snapshot_jobs[name], RunResult(errors=[], output=[])
    disks = [*dict.fromkeys(job.disks)]
    try:
        used = {one.name for disk in disks for one in snapshots_of(disk)}
        request("snapshot", disks, new := _new_name(name, used))
        result.output.append(f'Created snapshot "{new}".')
    except ExpectedError as error:
        result.errors.append(f"the snapshot was skipped: {error}")
    for disk in disks:  # even after an error, because this may be what makes room
        try:
            expired = _expired(name, job, snapshots_of(disk))
        except StorageError as error:
            result.errors.append(str(error))
            continue
        for snapshot in expired:
            what = f'snapshot "{snapshot}" of disk "{disk}"'
            try:
                request("delete-snapshot", [disk], snapshot)
                result.output.append(f"Deleted {what}.")
            except ControlError as error:
                if error.kind in (ErrorKind.INVALID, ErrorKind.IN_USE):  # something depends on it
                    result.output.append(f"Kept {what}: {error}")
                else:
                    result.errors.append(f"{what} was not deleted: {error}")
    return result


def _new_name(job: str, used: set[str]) -> str:
    stem = f"{job[:40]}-{time.strftime('%Y%m%d-%H%M')}"
    names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
    return next(name for name in names if name not in used)


def _expired(name: str, job: SnapshotJobConfig, snapshots: list[Snapshot]) -> list[str]:
    """Return the job's partly deleted snapshots, and those beyond `keep`, oldest first."""
    own = [one for one in snapshots if one.label.job == name]
    kept = [one for one in own if one.is_intact][-job.keep :]
    return [one.name for one in own if one not in kept]
