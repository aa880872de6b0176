"""The model of a whole config file. Other packages also import the models of its tables from here.

Each model validates one TOML table, using the types in `fields`. Error messages have the form "what
is wrong; what to do", and `config.load` adds the file, line, key and value. Each key of the server,
a disk or a target declares its `fields.Reach`.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from pydantic import Field, PrivateAttr, ValidationInfo, field_validator

from .tables.authentication import Authentication as Authentication
from .tables.authentication import ChapConfig as ChapConfig
from .tables.backup_jobs import BackupJobConfig as BackupJobConfig
from .tables.backup_jobs import JobConfig, SnapshotJobConfig, require_distinct_destinations
from .tables.disk import DiskConfig as DiskConfig
from .tables.fields import (
    Local,
    Rebuilt,
    Restored,
    Saved,
    SectionName,
    SpecificPortal,
    TargetName,
    Trait,
)
from .tables.notifications import NotificationConfig as NotificationConfig
from .tables.section import Section
from .tables.server import MIN_MEMORY_LIMIT_BYTES as MIN_MEMORY_LIMIT_BYTES
from .tables.server import ServerConfig as ServerConfig
from .tables.target import InitiatorRule as InitiatorRule
from .tables.target import TargetConfig as TargetConfig
from .tables.target import is_pattern as is_pattern
from .tables.target_limits import TargetLimits as TargetLimits


class GatewayConfig(Section):
    """[gateways.NAME]: one of a pair of servers that share Ceph disks."""

    portals: tuple[SpecificPortal, ...] = Field(
        min_length=1,
        examples=["192.0.2.1:3260"],
        description="Addresses to listen on, instead of `portals` in [server]. Both gateways need"
        " the same number in the same order, because each redirects logins to the matching address"
        " of the other.",
    )


@dataclass
class Source:
    """The text that a config was loaded from, which is ignored when configs are compared."""

    text: str = field(default="", compare=False, repr=False)
    file: Path | None = field(default=None, compare=False, repr=False)  # absolute
    deferred: dict[str, object] = field(default_factory=dict, compare=False, repr=False)
    """The file's [server] values that await a restart. The config itself has the running values."""

    @property
    def argument(self) -> str:
        """The config in a suggested command: its path, or a placeholder if it has no file."""
        return str(self.file or "CONFIG")


DEFAULT_PORTALS = tuple(map(str, ServerConfig.model_fields["portals"].default))


class Config(Section):
    """A complete config file."""

    server: Restored[ServerConfig] = Field(default={}, validate_default=True)
    disks: Restored[dict[SectionName, DiskConfig]] = Field(default={})
    targets: Restored[dict[TargetName, TargetConfig]] = Field(default={})
    gateways: Local[dict[SectionName, GatewayConfig]] = Field(default={})
    # Backups store the jobs outside their config. In a restored config, the jobs would prune the
    # old server's backups and snapshots.
    backup_jobs: Rebuilt[dict[SectionName, BackupJobConfig]] = Field(default={})
    notifications: Annotated[
        Saved[dict[SectionName, NotificationConfig]], Trait.SECRET_BY_MISTAKE, Trait.UNIQUE
    ] = Field(default={})
    snapshot_jobs: Rebuilt[dict[SectionName, SnapshotJobConfig]] = Field(default={})
    _source: Source = PrivateAttr(default_factory=Source)

    @property
    def jobs(self) -> dict[str, JobConfig]:
        """The backup jobs and the snapshot jobs, by name."""
        return {**self.snapshot_jobs, **self.backup_jobs}

    def targets_of(self, disk: str) -> list[str]:
        """Return the targets that have a disk in their own LUN map."""
        return [name for name, target in self.targets.items() if disk in target.luns.values()]

    def disks_of_job(self, job: SnapshotJobConfig) -> tuple[str, ...]:
        """Return the disks that a job covers. After a manual edit, some may be unknown."""
        if job.target is None or job.target not in self.targets:
            return tuple(dict.fromkeys(job.disks))
        disks = {name: self.disks[name] for _, name in self.targets[job.target].all_luns}
        return tuple(name for name, disk in disks.items() if disk.is_in_target_snapshots)

    @property
    def source(self) -> Source:
        """The text of the file, which a backup of a running server stores."""
        return self._source

    @property
    def offline_disks(self) -> set[str]:
        """The disks to keep closed, because no enabled target uses them.

        These are the disks of disabled targets, and unmapped disks with `close_when_unmapped`.
        """
        targets = self.targets.values()
        closed = {disk for target in targets if not target.enabled for disk in target.disks}
        closed.update(name for name, disk in self.disks.items() if disk.close_when_unmapped)
        return closed.difference(*(target.disks for target in targets if closed and target.enabled))

    @field_validator("snapshot_jobs")
    @classmethod
    def _named_distinctly(
        cls, jobs: dict[str, SnapshotJobConfig], info: ValidationInfo
    ) -> dict[str, SnapshotJobConfig]:
        for name in jobs.keys() & info.data.get("backup_jobs", {}).keys():
            raise ValueError(f'has a job "{name}", but that is the name of a backup job')
        return jobs

    @field_validator("backup_jobs")
    @classmethod
    def _distinct(cls, jobs: dict[str, BackupJobConfig]) -> dict[str, BackupJobConfig]:
        require_distinct_destinations(jobs)
        return jobs

    @field_validator("disks")
    @classmethod
    def _without_cache_if_moved(
        cls, disks: dict[str, DiskConfig], info: ValidationInfo
    ) -> dict[str, DiskConfig]:
        """Default to write-through with `moves`, because a failover drops the cached data."""
        server = info.data.get("server")
        if not isinstance(server, ServerConfig) or not server.moves:
            return disks
        return {
            name: disk
            if "write_cache" in disk.model_fields_set
            else disk.model_copy(update={"write_cache": False})
            for name, disk in disks.items()
        }
