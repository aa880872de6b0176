"""The action that turns an empty server into the one that made a backup."""

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import tomlkit
from pydantic import Field, ValidationError
from typing_extensions import TypedDict

from ....backup.destination import Backup, local_directory
from ....backup.manifest import STATE
from ....backup.restore.saved_config import small_file, state_document
from ....backup.restore.selection import candidates_in, most_complete
from ....config.create import name_in, new_secret_file
from ....config.edit import add_disk, add_target, remove_luns
from ....config.messages import spell
from ....config.model import Config
from ....disks.reservations import document_name
from ....log import iso_time
from ....server.identity.port_numbers import PORTS
from ....util.errors import ErrorKind, ExpectedError, UsageError
from ...control import Json
from ...jobs.backup_report import current_seeds, known_destinations
from ..action import Action, Button
from ..context import ActionContext, Outcome
from ..locks import Lock
from .backups import Folder
from .recovery import Additions, Recovery, source_lock
from .schedule import AddJob, AddSnapshotJob
from .web_backups import is_permitted, require_permitted_backup

_NEVER_AGAIN = (
    "The old server must never run again. A host that sees both servers would treat the old and the"
    " restored disk as two paths to one disk, and corrupt the data. Restart any host that has not"
    " been restarted since the old server failed, before it reconnects."
)


class RestoreServer(Action):
    """Restore a lost server from the newest intact backup in FOLDER. CONFIG must have no disks yet.

    This restores the disks with their formats, serial numbers, WWNs and reservations, and the
    targets with their access rules and CHAP secrets. The server may be running, and keeps its own
    addresses, directories and web UI. The result lists the settings that were left out, and the
    commands that resume the old jobs. The old server must never run again.
    """

    command = "backups restore-server"
    summary = "Restore a lost server's disks and targets into an empty config."
    button = Button(
        "backup for empty server", "Restore this server", "Restore this server", "Restore"
    )
    cancellable = True

    action: Literal["restore-server"] = "restore-server"
    folder: Folder
    damaged: Annotated[
        bool, Field(description="If no backup is intact, restore damaged disks too.")
    ] = False

    def for_web_ui(self, context: ActionContext) -> Self:
        """Also select one backup, so that no older one than the previewed one is restored."""
        config, folder = context.load(), Path(self.folder)
        if is_permitted(config, folder):
            folder = _best_backup(local_directory(self.folder)).path
        require_permitted_backup(config, folder, self.command)
        return self.model_copy(update={"folder": str(folder)})

    def locks(self, config: Config) -> list[Lock]:
        return [source_lock(self.folder)]

    def run(self, context: ActionContext) -> Outcome:
        _require_empty(context.load(), context.file)
        candidates = candidates_in(local_directory(self.folder), (), context.inform)
        return Recovery(context, _add_server, damaged=self.damaged).run(candidates)


def _best_backup(folder: Path) -> Backup:
    return most_complete(candidates_in(folder, (), lambda level, text: None)).backup


def _require_empty(config: Config, file: Path) -> None:
    if config.disks or config.targets:
        raise UsageError(
            f"{file}: already has disks or targets, but a server can be restored only into an empty"
            " config; remove them, or restore single disks"
        ).of_kind(ErrorKind.EXISTS)


def _add_server(new: Additions) -> Outcome:
    context, document, saved = new.context, new.edit.document, new.saved
    backup = new.restored.source.backup
    _require_empty(new.edit.config, context.file)
    secret_files: dict[str, str] = {}

    def converted(value: Any, key: str = "") -> Any:
        """Return a value for the config, with inline tables and with copies of its secrets."""
        if key == "secret_file" and value not in secret_files:
            secret = small_file(backup, value)
            file = new_secret_file(context.file, secret, dry_run=context.dry_run)
            secret_files[value] = name_in(context.file, new.files.enter_context(file))
        if isinstance(value, dict):
            table = tomlkit.inline_table()
            table.update({name: converted(one, name) for name, one in value.items()})
            return table
        if isinstance(value, list):
            array = tomlkit.array()
            array.extend(map(converted, value))
            return array.multiline(multiline=True)
        return secret_files[value] if key == "secret_file" else value

    images, ports = backup.images, (state_document(backup, PORTS) or {}).get("numbers")
    for name, table in saved.tables["disks"].items():
        if name in new.restored.disks:
            reservations = state_document(backup, document_name(name))
            new.add_disk(images[name], name, table, {"reservations": reservations, "ports": ports})
            ports = None
        elif table["path"] == "ram:":
            add_disk(document, name, "ram:", 512, other_keys=table)
    for key, value in saved.tables["server"].items():
        document.setdefault("server", tomlkit.table())[key] = converted(value)
    for name, table in saved.tables["targets"].items():
        add_target(document, name, ())
        document["targets"][name].update({key: converted(one) for key, one in table.items()})
    own = document.unwrap().get("server", {}) | {"state_dir": STATE}
    same: dict[object, object] = {("server", key): value for key, value in own.items()}
    left_out = [spell(key) for key, value in saved.left_out.items() if same.get(key) != value]
    for name in saved.tables["disks"].keys() - document.get("disks", {}).keys():
        for target in saved.config.targets:
            remove_luns(document, target, name)
        left_out.append(f"disks.{name}")
    if left_out:
        text = f"These settings of the old server are left out: {', '.join(sorted(left_out))}"
        context.inform(logging.WARNING, text)
    context.inform(logging.WARNING, _NEVER_AGAIN)
    jobs = [*old_jobs(backup, new.edit.config)]
    lines = [f"Restored the disks and targets from {backup.path}."]
    if not context.from_web_ui:  # the Overview offers them
        lines += [f"To resume an old job, run: {job.command_line(context.file)}" for job in jobs]
    if not jobs:
        lines.append("The backup lists no jobs. Schedule backups for the restored server.")
    facts = {"disks": [*new.restored.disks], "left_out": left_out, "jobs": [*map(_request, jobs)]}
    return Outcome(tuple(lines), result=facts)


def old_jobs(backup: Backup, config: Config) -> Iterator[AddJob | AddSnapshotJob]:
    """Yield an action for each job of a backup's server that the config does not have."""
    destinations = {str(job.destination) for job in config.backup_jobs.values()}
    for name, job in backup.manifest.jobs.items() if backup.manifest else ():
        keys = {**job, "name": name}
        with suppress(ValidationError, KeyError):
            if name in config.jobs:
                continue
            if "disks" in keys:
                yield AddSnapshotJob(every=keys.pop("every_hours"), **keys)
            elif (folder := keys.pop("destination") or str(backup.path.parent)) not in destinations:
                yield AddJob(folder=folder, **keys)


def _request(job: Action) -> Json:
    return job.model_dump(mode="json", by_alias=True)


class FoundBackup(TypedDict):
    """The backup to restore from a `folder` to which this server has never backed up."""

    folder: str
    time: str
    host: str
    disks: list[str]
    jobs: list[Json]
    """If this server has those disks, the requests that resume the old server's jobs."""


def found_backups(config: Config) -> Iterator[FoundBackup]:
    """Search `backup_folder` and its subdirectories for another server's backups. Blocking."""
    root, known = config.server.backup_folder, known_destinations(config)
    folders = [] if root is None else [root]
    with suppress(OSError):
        folders += [one for root in folders for one in sorted(root.iterdir()) if one.is_dir()]
    for folder in folders:
        with suppress(ExpectedError):
            if is_permitted(config, folder) and not (folder in known and known[folder].times_s):
                backup = _best_backup(folder)
                assert backup.manifest is not None
                is_restored = {*backup.seeds.values()} & {*current_seeds(config).values()}
                yield {
                    "folder": str(folder),
                    "time": iso_time(backup.manifest.time_s),
                    "host": backup.manifest.host,
                    "disks": [*backup.images],
                    "jobs": [*map(_request, old_jobs(backup, config))] if is_restored else [],
                }
