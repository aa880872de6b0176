"""The results of the last backups to each destination, and the alerts that follow from them.

A command reports when it begins and ends, and holds a lock file in the state directory in between.
If the lock is released without a result, the command was killed. The scheduler reports the error of
a job here too, because a job can also fail before its backup has begun or after it has ended.
"""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields, replace
from functools import partial
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from threading import Lock, Thread

from ....backup.catalog import Absent
from ....backup.destination import Backup
from ....backup.offline_lock import holding, is_locked, offline_backup
from ....config.model import Config
from ....log import iso_time
from ....state.store import StateError, StateReader, StateStore
from ....util.remedy import Remedy
from ....util.threads import run_in_thread
from ....util.times import local_datetime
from ...control import ControlError, Json, ask, require_support
from ...control.requests import BackupReportRequest
from ...handlers.offline import wait_for_server
from .alert import Alert

INTERRUPTED = "it was interrupted before it finished"

_DOCUMENT = "backups"
_KEPT_TIMES = 8
_MAX_DESTINATIONS = 32
_MAX_TEXT = 600
_DAY_S = 86400.0
_POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class Results:
    """What is known about one destination."""

    times_s: list[float] = field(default_factory=list)  # of the last successful backups
    error: str | None = None  # of the last backup
    damage: str | None = None  # found since the last backup, or by it
    mismatch: str | None = None  # changes that the last backup found, and tracking had missed
    running: bool = False  # a backup has begun and has not reported a result
    mount_point: str | None = None  # of the last backup that was written
    id: str | None = None  # see `Manifest.destination`
    expected_ids: list[str] = field(default_factory=list)  # the first, and those accepted since
    is_moved_away: bool = False  # each of the last two backups found another unexpected ID
    # The end and the destination ID of the last backup that was written, even an incomplete one.
    # `id` differs from this ID once the usual drive has returned.
    written_s: float | None = None
    written_id: str | None = None

    @property
    def is_changed(self) -> bool:
        """Whether the last backup went to an unexpected drive, or to an emptied directory."""
        return self.id is not None and not self.expects(self.id)

    def expects(self, id: str) -> bool:
        """Return whether a backup to the destination with this ID is where it belongs."""
        return self.id is None or id in (self.expected_ids or [self.id])  # older versions had none

    def with_id(self, id: str | None, *, accept: bool = False) -> "Results":
        """Return a copy with the ID that the destination has now. With None, any ID may follow."""
        expected = self.expected_ids or [*filter(None, [self.id])]
        if id is not None and (accept or self.expects(id)):
            expected = [*(other_id for other_id in expected if other_id != id), id][
                -_MAX_DESTINATIONS:
            ]
        is_moved_away = self.is_changed and id not in (*expected, self.id)
        return replace(self, id=id, expected_ids=expected, is_moved_away=is_moved_away)


def load_results(state: StateReader) -> dict[str, Results]:
    """Return the results by destination. Blocking. A damaged document counts as none."""
    with suppress(StateError):
        document = state.load(_DOCUMENT) or {}
        if "folder" in document:  # older versions knew only the last destination
            return {document["folder"]: Results(document["times_s"], document.get("error"))}
        names = {result_field.name for result_field in fields(Results)}
        return {
            folder: Results(**{key: value for key, value in known.items() if key in names})
            for folder, known in document.get("destinations", {}).items()
        }
    return {}


def destinations_of(config: Config, results: Mapping[str, Results]) -> dict[Path, Results]:
    """Return the destinations that have `results`, and those that the config specifies."""
    configured = (
        config.server.backup_folder,
        *(job.destination for job in config.backup_jobs.values()),
    )
    known = {Path(folder): result for folder, result in results.items()}
    return dict(sorted({**dict.fromkeys(filter(None, configured), Results()), **known}.items()))


def absent_destinations(results: Mapping[Path, Results], backups: Sequence[Backup]) -> Absent:
    """Return the destinations whose last backup is on a drive that has none of these `backups`."""
    absent: Absent = {}
    for folder, known in results.items():
        was_emptied = known.id is None and bool(known.expected_ids)  # by `backups delete`
        last_s = known.written_s or next(reversed(known.times_s), None)
        if last_s is None or was_emptied:
            continue
        if not any(_is_on_last_drive(backup, folder, known, last_s) for backup in backups):
            absent[folder] = last_s
    return absent


def _is_on_last_drive(backup: Backup, folder: Path, known: Results, last_s: float) -> bool:
    """Return whether a backup is on the drive that has received the last backup to `folder`."""
    assert backup.manifest is not None
    last_id = known.written_id or known.id
    if backup.path.parent == folder:
        return last_id in (None, backup.manifest.destination)
    # The drive may be mounted elsewhere now, but an outdated mirror has its ID too.
    previous_s = max((end_s for end_s in known.times_s if end_s < last_s), default=0)
    return backup.manifest.destination == last_id and backup.manifest.time_s > previous_s


def load_job_errors(state: StateReader) -> dict[str, str]:
    """Return why the last run of a job failed, by its destination. Blocking."""
    with suppress(StateError):
        if "job_errors" in (document := state.load(_DOCUMENT) or {}):
            return dict(document["job_errors"])
    with suppress(StateError, KeyError):  # older versions stored them with the jobs' schedules
        jobs = (state.load("backup-jobs") or {}).get("jobs", {}).values()
        return {job["destination"]: job["error"] for job in jobs if job.get("error") is not None}
    return {}


@dataclass(frozen=True, slots=True)
class Job:
    """The job that backs up to a destination."""

    name: str
    began_s: float | None  # of the run in progress


def running_lock(state_dir: Path, folder: str) -> Path:
    """Return the file that a running backup to a destination keeps locked."""
    return state_dir / f"backup-{sha256(os.fsencode(folder)).hexdigest()[:16]}.lock"


class LastBackups:
    """Keeps the results for a server, or for a command while no server is running."""

    def __init__(self, store: StateStore, *, watches: bool = True) -> None:
        """Load the results. Blocking."""
        self._store = store
        self._results = load_results(store)
        self.job_errors = load_job_errors(store)
        """By destination. Other threads read it, so replace it instead of changing it."""
        self._lock = Lock()
        for folder, results in self._results.items():
            if results.running and watches:
                self._watch(folder)

    def _watch(self, folder: str) -> None:
        """Mark the backup to a destination as interrupted as soon as its command is gone."""
        began, lock = self._results[folder], running_lock(self._store.directory, folder)

        def check() -> bool:
            if self._results.get(folder) is began and is_locked(lock):
                return True
            with self._lock:
                if self._results.get(folder) is began:
                    interrupted = replace(began, running=False, error=INTERRUPTED)
                    self._results = {**self._results, folder: interrupted}
            return False

        def poll() -> None:
            while check():
                time.sleep(_POLL_S)

        if check():
            Thread(target=poll, name="backup watch", daemon=True).start()

    def update(self, change: Json, now_s: float, *, watches: bool = True) -> None:
        """Apply what a command reports about a `folder`. Blocking. Raises StateError.

        It has `began`, `forget`, the `error` of a backup (None for success), only `damage`, or only
        an `id`, which the user may `accept`.
        """
        folder = str(change.get("folder"))
        with self._lock:
            results = dict(self._results)
            known = Results()
            for spelling in self._results:  # Windows ignores case
                if os.path.normcase(spelling) == os.path.normcase(folder):
                    known = results.pop(spelling)
            keys = change.keys() & {"error", "damage", "mismatch", "mount_point"}
            texts: Json = {key: change[key] and str(change[key])[:_MAX_TEXT] for key in keys}
            if texts.get("error") == "":  # only None is a success
                texts["error"] = "no reason was reported"
            known = replace(known, **texts)
            if "id" in change:
                known = known.with_id(change["id"], accept=bool(change.get("accept")))
            if "mount_point" in change:
                known = replace(known, written_s=now_s, written_id=known.id)
            if "error" in change:
                times_s = [*known.times_s, now_s] if known.error is None else known.times_s
                known = replace(known, running=False, times_s=times_s[-_KEPT_TIMES:])
            if change.get("began"):
                known = replace(
                    known, running=True, error=INTERRUPTED if known.running else known.error
                )
            if not change.get("forget"):
                results[folder] = known
            self._results = dict([*results.items()][-_MAX_DESTINATIONS:])
            self._save()
        if known.running and watches and folder in self._results:
            self._watch(folder)

    @property
    def results(self) -> Mapping[str, Results]:
        """The current results by destination."""
        return self._results

    def last_success(self) -> str | None:
        """Return when the last successful backup to any destination ended."""
        limit_s = time.time() + _DAY_S  # a time from a wrong clock must not hide the real ones
        times_s = [
            at_s for results in self._results.values() for at_s in results.times_s if at_s < limit_s
        ]
        return iso_time(max(times_s)) if times_s else None

    def save(self) -> None:
        """Store a change of `job_errors`. Blocking. Raises StateError."""
        with self._lock:
            self._save()

    def _save(self) -> None:
        results = {name: asdict(known) for name, known in self._results.items()}
        document = {"times_s": [], "destinations": results, "job_errors": self.job_errors}
        self._store.save(_DOCUMENT, document)

    async def answer(self, request: Json) -> Json:
        """Handle the report of a command. See `update`."""
        try:
            await run_in_thread(partial(self.update, request, time.time()))
        except StateError as failure:
            raise ControlError(str(failure)) from failure
        return {}

    async def answer_began(self, request: BackupReportRequest) -> Json:
        """Handle the report that a backup to a `folder` has begun."""
        return await self.answer({"folder": request.folder, "began": True})

    def alerts(
        self, config_file: str, now_s: float, jobs: Mapping[str, Job] | None = None
    ) -> Iterator[Alert]:
        """Yield the alerts about each destination. `jobs` is keyed by destination."""
        results, jobs = self._results, jobs or {}
        for folder in {**results, **jobs}:
            known, job = results.get(folder, Results()), jobs.get(folder)
            of_job = job and _job_alert(
                config_file, folder, job, self.job_errors.get(folder), now_s
            )
            if alert := of_job or _alert(config_file, folder, known, job, now_s):
                yield alert
            # A script may move each backup away. On a wrong drive, the previous one would be there.
            if known.is_changed and not (known.is_moved_away and job is None):
                yield Alert(
                    "backup_destination_changed",
                    f"The last backup to {folder} did not find the earlier backups there, so it may"
                    " have been written to the wrong drive.",
                    "Mount the usual drive and back up again. If you have deliberately changed the"
                    " drive or moved the backups, accept the change:",
                    Remedy("Accept", "accept-destination", {"folder": folder}, config_file),
                    destination=folder,
                    cause=folder,
                )


def _job_alert(
    config_file: str, folder: str, job: Job, error: str | None, now_s: float
) -> Alert | None:
    about = f'Backup job "{job.name}" (to {folder})'
    if job.began_s is not None and now_s - job.began_s > _DAY_S:
        text = f"{about} has been running for more than a day, and other jobs must wait."
        remedy = "Check whether the destination is responding."
        cancel = Remedy("Cancel run", "cancel-backup-job", {"name": job.name}, config_file)
        return Alert("backup_late", text, remedy, cause=folder, others=[cancel])
    if error is None:
        return None
    text = f"{about} failed: {error.removesuffix('.')}."
    again = Remedy("Run now", "run-backup-job", {"name": job.name}, config_file)
    return Alert(
        "backup_failed", text, "Fix the cause, and run the job again:", again, cause=folder
    )


def _alert(
    config_file: str, folder: str, results: Results, job: Job | None, now_s: float
) -> Alert | None:
    again = Remedy("Back up now", "backup", {"folder": folder}, config_file)
    if job is not None:
        again = Remedy("Run now", "run-backup-job", {"name": job.name}, config_file)
    forget = Remedy("Forget destination", "forget-destination", {"folder": folder}, config_file)
    otherwise = "If you no longer use this destination, forget it. Otherwise"
    outdated = ""
    if results.mismatch:
        outdated = f" Earlier backups in {folder} may be outdated: {results.mismatch}."
    if results.error:
        text = f"The last backup to {folder} failed: {results.error.removesuffix('.')}."
        remedy = f"{otherwise} fix the cause and back up again:"
        return Alert("backup_failed", text + outdated, remedy, again, cause=folder, others=[forget])
    if results.damage:
        text = f"Backups in {folder} are damaged: {results.damage.removesuffix('.')}."
        remedy = "Check the drive. The next backup will not inherit the damage:"
        return Alert("backup_failed", text + outdated, remedy, again, cause=folder)
    if outdated:
        remedy = (
            "The last backup is correct. Find out whether another program writes to the"
            " disk, or its drive is failing. The next backup clears this alert:"
        )
        return Alert("backup_failed", outdated.lstrip(), remedy, again, cause=folder)
    if job is None and _is_late(results, now_s):  # which only guesses the schedule
        day = local_datetime(results.times_s[-1]).date()
        text = f"The last backup to {folder} was on {day}, and the next is overdue."
        remedy = f"{otherwise} check its schedule and back up now:"
        return Alert("backup_late", text, remedy, again, cause=folder, others=[forget])
    return None


def _is_late(results: Results, now_s: float) -> bool:
    """Return whether twice the longest recent pause, and at least a day, has passed."""
    pauses_s = [later - earlier for earlier, later in pairwise(results.times_s)]
    if len(pauses_s) < 2 or results.running:
        return False
    if sum(pauses_s) < _DAY_S and len(results.times_s) < _KEPT_TIMES:
        return False  # a few backups within one day are no evidence of a schedule
    return now_s - results.times_s[-1] > max(_DAY_S, 2 * max(pauses_s))


def report(state_dir: Path, folder: Path, **change: object) -> None:
    """Report to the running server, or store the report for the next one. See `update`.

    Raises ControlError and StateError.
    """
    if wait_for_server(state_dir):
        if "error" not in change:  # an older server would record a successful backup
            require_support(state_dir, "backup_began")
        request = "backup_began" if change.get("began") else "backup_ended"
        ask(state_dir, request, folder=str(folder), **change)
    elif state_dir.is_dir():
        with offline_backup(state_dir), closing(StateStore(state_dir)) as store:
            backups = LastBackups(store, watches=False)
            backups.update({"folder": str(folder), **change}, time.time(), watches=False)


def try_report(state_dir: Path, folder: Path, **change: object) -> None:
    """Like `report`, for a command that must continue even if the report is lost."""
    with suppress(ControlError, StateError):
        report(state_dir, folder, **change)


@contextmanager
def running_backup(state_dir: Path, folder: Path) -> Iterator[None]:
    """Report that a backup has begun. It counts as interrupted unless a result is reported."""
    with holding(running_lock(state_dir, str(folder))):
        try_report(state_dir, folder, began=True)
        yield
