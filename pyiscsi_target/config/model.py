"""The config keys: their types, ranges, defaults and descriptions.

Each model validates one TOML table, using the types in `fields`. Error messages have the form "what
is wrong; what to do", and `config.load` adds the file, line, key and value. Each key of the server,
a disk or a target declares its `fields.Reach`.
"""

import ipaddress
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import (
    AfterValidator,
    Field,
    PrivateAttr,
    ValidationInfo,
    field_validator,
    model_validator,
)

from ..iscsi.constants import ISCSI_PORT
from . import iscsi_names
from .authentication import Authentication as Authentication
from .authentication import ChapConfig as ChapConfig
from .authentication import ChapList
from .backup_jobs import BackupJobConfig as BackupJobConfig
from .backup_jobs import JobConfig, SnapshotJobConfig, require_distinct_destinations
from .disk import DiskConfig as DiskConfig
from .display import Display, Group, Unit
from .fields import (
    WEB_PORT,
    AddressRule,
    CephUser,
    ConfigPath,
    Digest,
    Local,
    LunMap,
    MaxIops,
    MaxThroughput,
    Portal,
    Program,
    Rebuilt,
    Restarts,
    Restored,
    Saved,
    SectionName,
    Size,
    TargetName,
    Trait,
    WebAddress,
)
from .notifications import NotificationConfig as NotificationConfig
from .section import Section
from .target_limits import TargetLimits as TargetLimits
from .values import Endpoint, format_size, parse_host, parse_network

MIN_MEMORY_LIMIT_BYTES = 64 << 20


class ServerConfig(Section):
    """[server]: settings for all targets."""

    portals: Annotated[
        Saved[tuple[Portal, ...]],
        Display("Listen addresses", Group.NETWORK, "For iSCSI connections."),
    ] = Field(
        default=(Endpoint("0.0.0.0", ISCSI_PORT), Endpoint("::", ISCSI_PORT)),
        min_length=1,
        description="Addresses to listen on, with IPv6 addresses in brackets. At least one must"
        " exist at startup; the server listens on the others as soon as they appear. Port 0 selects"
        " a free port.",
    )
    advertise: Annotated[
        Saved[tuple[Portal, ...]],
        Display(
            "Advertised addresses",
            Group.NETWORK,
            "For multipath or NAT.",
            unset="The listen addresses",
        ),
    ] = Field(
        default=(),
        examples=[["192.0.2.1:3260"]],
        description="Addresses that discovery returns instead of `portals`. Set this for"
        " [multipath](connecting.md) over two networks, or if the server is behind NAT, as in a"
        " Docker network.",
    )
    disabled_addresses: Saved[tuple[Annotated[str, AfterValidator(parse_host)], ...]] = Field(
        default=(),
        examples=[["192.0.2.1"]],
        description="Addresses of the server on which iSCSI connections are rejected, and which"
        " discovery omits, even if `portals` includes them. `portal disable` adds one.",
    )
    state_dir: Saved[Restarts[ConfigPath]] = Field(
        default="state",
        validate_default=True,
        description="Directory for persistent state: serial numbers and WWNs, persistent"
        " reservations, and port numbers. It is created automatically only if it is inside the"
        " config file's directory.",
    )
    moves: Saved[bool] = Field(
        default=False,
        description="Set this if the directory fails over between two servers, as with"
        " [DRBD](drbd.md). `write_cache` then defaults to `false`, so that a failover"
        " loses no acknowledged write. Reservations also survive the failover.",
    )
    ceph_conf: Local[Restarts[ConfigPath | None]] = Field(
        default=None,
        examples=["/etc/ceph/ceph.conf"],
        description="The Ceph configuration file for [`rbd:` disks](ceph.md). Default:"
        " the file that the `rbd` command uses.",
    )
    ceph_user: Local[Restarts[CephUser]] = Field(
        default="admin",
        examples=["iscsi"],
        description="The Ceph user name, without the `client.` prefix.",
    )
    ceph_object: Local[Restarts[str]] = Field(
        default="pyiscsi-target",
        min_length=1,
        max_length=255,
        description="The name of the object in each pool that stores the serial numbers and"
        " reservations of its images. Only one server can own it at a time, so servers that use"
        " different images in the same pool need different names.",
    )
    disk_folders: Annotated[
        Saved[tuple[ConfigPath, ...]],
        Display("Disk directories", Group.DIRECTORIES, "The first is for new disks."),
    ] = Field(
        default=(),
        examples=[["/srv/ssd", "/srv/hdd"]],
        description="Directories in which the web UI and the API may create and attach images, in"
        " addition to those of the configured images. The first one is the default for new disks.",
    )
    parent_folders: Annotated[
        Local[tuple[ConfigPath, ...]],
        Display(
            "Parent image directories",
            Group.DIRECTORIES,
            "For VHD and VHDX parents.",
        ),
    ] = Field(
        default=(),
        description="Additional directories that may contain the parents of `.vhd` and `.vhdx`"
        " images. An image's own directory is always allowed.",
    )
    web: Annotated[
        Saved[Restarts[WebAddress]],
        Display("Web UI address", Group.MANAGEMENT, "Where the web UI listens.", unset="Off"),
    ] = Field(
        default=Endpoint("127.0.0.1", WEB_PORT),
        description="Address and port of the [web UI](web.md), which also serves the"
        " Prometheus metrics. `false` disables it.",
    )
    web_https: Annotated[
        Saved[Restarts[bool]],
        Display("HTTPS", Group.MANAGEMENT, "Encrypt connections to the web UI."),
    ] = Field(
        default=False,
        description="Serve the web UI over [HTTPS](web.md#remote-access). Without"
        " `web_certificate`, the server generates and renews a self-signed certificate.",
    )
    web_certificate: Annotated[
        Local[Restarts[ConfigPath | None]],
        Display("Certificate", Group.MANAGEMENT, "A PEM file for HTTPS.", unset="Self-signed"),
    ] = Field(
        default=None,
        examples=["/etc/pyiscsi-target/fullchain.pem"],
        description="A PEM file with your own certificate, followed by any intermediate"
        " certificates. It is read again when it changes. Requires `web_https`.",
    )
    web_private_key: Annotated[
        Local[Restarts[ConfigPath | None]],
        Display(
            "Private key",
            Group.MANAGEMENT,
            "The key of the certificate.",
            unset="In the certificate file",
        ),
    ] = Field(
        default=None,
        examples=["/etc/pyiscsi-target/privkey.pem"],
        description="A PEM file with the unencrypted key of `web_certificate`. Default: that file"
        " also contains the key.",
    )
    metrics: Annotated[
        Saved[Restarts[WebAddress]],
        Trait.UNIQUE,
        Display("Public metrics address", Group.MANAGEMENT, "Serves metrics without a token."),
    ] = Field(
        default=None,
        examples=["0.0.0.0:9861"],
        description="An address that serves the Prometheus metrics without a token. It may be the"
        " same as `web`.",
    )
    backup_folder: Annotated[
        Local[ConfigPath | None],
        Display("Backup directory", Group.DIRECTORIES, "Where the web UI stores backups."),
    ] = Field(
        default=None,
        examples=["/srv/backups"],
        description="The directory for [backups](backup.md) that the web UI or the API starts or"
        " schedules.",
    )
    on_problem: Annotated[
        Saved[Program],
        Trait.UNIQUE,
        Display("Alert program", Group.MANAGEMENT, "Runs when an alert is raised or clears."),
    ] = Field(
        default=(),
        examples=[["/usr/local/bin/notify-admins"]],
        description="A program and its arguments, run to [notify you](monitoring.md) when an alert"
        " is raised or clears. It runs as the server's user, without a shell. A relative path such"
        " as `./notify` starts at the config file's directory; a bare name is looked up in `PATH`.",
    )
    discovery: Restored[Authentication] = Field(
        default=Authentication(),
        description="CHAP for discovery sessions: a table with `chap` and `mutual_chap`.",
    )
    memory_limit: Annotated[
        Saved[Restarts[Size | None]],
        Display(
            "Memory limit",
            Group.RESOURCES,
            "For in-flight data.",
            Unit.SIZE,
            unset="Half of RAM, up to 1 GiB",
        ),
    ] = Field(
        default=None,
        examples=["1 GiB"],
        description="Memory for the in-flight data of all sessions, at least `64 MiB`. Commands"
        " wait when it is exhausted, and one disk can use at most half of it. Default: half of the"
        " machine's or container's memory, up to 1 GiB.",
    )
    max_connections: Annotated[
        Restored[int | None],
        Display(
            "Connection limit", Group.RESOURCES, "For all initiators together.", unset="Up to 4096"
        ),
    ] = Field(
        default=None,
        ge=1,
        le=65535,
        description="Maximum number of TCP connections. Default: as many as the open file limit"
        " allows, up to 4096.",
    )
    max_connections_per_address: Annotated[
        Restored[int],
        Display("Connections per address", Group.RESOURCES, "The limit for one IP address."),
    ] = Field(
        default=512, ge=1, le=65535, description="Maximum number of TCP connections per address."
    )
    poll_us: Annotated[
        Saved[Restarts[int]],
        Display("Busy polling", Group.RESOURCES, "Trades CPU time for latency.", Unit.MICROSECONDS),
    ] = Field(
        default=100,
        ge=0,
        le=1000,
        description="Microseconds to busy-poll for the next command before sleeping. This reduces"
        " latency at low queue depths, and uses no CPU on an idle server. The server polls up to"
        " five times as long for a fast disk, and between back-to-back disk operations. `0`"
        " disables polling, which is always off with fewer than two CPUs.",
    )
    login_timeout_s: Annotated[
        Restored[float],
        Display("Login timeout", Group.TIMEOUTS, "How long a login may take.", Unit.SECONDS),
    ] = Field(default=15.0, ge=0.1, le=600, description="Seconds that a login may take.")
    ping_interval_s: Annotated[
        Restored[float],
        Display(
            "Ping interval",
            Group.TIMEOUTS,
            "Idle time before an initiator is pinged.",
            Unit.SECONDS,
        ),
    ] = Field(
        default=30.0,
        ge=0.1,
        le=86400,
        description="Seconds of inactivity before the server pings an initiator (NOP-In). In a"
        " gateway pair, the default is 3.",
    )
    ping_timeout_s: Annotated[
        Restored[float],
        Display(
            "Ping timeout",
            Group.TIMEOUTS,
            "A session that does not respond is closed.",
            Unit.SECONDS,
        ),
    ] = Field(
        default=15.0,
        ge=0.1,
        le=86400,
        description="Seconds to wait for a ping response before closing the session.",
    )
    drain_timeout_s: Annotated[
        Restored[float],
        Display(
            "Shutdown timeout", Group.TIMEOUTS, "Time for initiators to log out.", Unit.SECONDS
        ),
    ] = Field(
        default=10.0,
        ge=0,
        le=600,
        description="Seconds that initiators have to finish and log out when the server stops.",
    )

    def is_disabled(self, host: str) -> bool:
        """Return whether iSCSI is disabled on this address of the server."""
        return bool(self.disabled_addresses) and parse_host(host) in self.disabled_addresses

    @field_validator("disabled_addresses")
    @classmethod
    def _specific(cls, hosts: tuple[str, ...]) -> tuple[str, ...]:
        for host in hosts:
            if ipaddress.ip_address(host).is_unspecified:
                raise ValueError(f"cannot contain {host}; list the server's own addresses instead")
        return hosts

    @field_validator("web_certificate")
    @classmethod
    def _needs_https(cls, file: Path | None, info: ValidationInfo) -> Path | None:
        if info.data.get("web_https") is False:
            raise ValueError("has no effect without HTTPS; add `web_https = true`")
        return file

    @field_validator("web_private_key")
    @classmethod
    def _needs_certificate(cls, file: Path | None, info: ValidationInfo) -> Path | None:
        if info.data.get("web_certificate", True) is None:  # absent if it is invalid
            raise ValueError("has no effect without a certificate; set `web_certificate`")
        return file

    @field_validator("memory_limit")
    @classmethod
    def _enough_memory(cls, limit_bytes: int | None) -> int | None:
        if limit_bytes is not None and limit_bytes < MIN_MEMORY_LIMIT_BYTES:
            least = format_size(MIN_MEMORY_LIMIT_BYTES)
            raise ValueError(f"is too small; use at least {least!r}")
        return limit_bytes

    @field_validator("portals")
    @classmethod
    def _distinct(cls, portals: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        for portal in portals:
            if portal.port and portals.count(portal) > 1:
                raise ValueError(f"lists {portal} twice; remove one of them")
        return portals

    @field_validator("advertise")
    @classmethod
    def _reachable(cls, addresses: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        for address in addresses:
            if not address.port or ipaddress.ip_address(address.host).is_unspecified:
                raise ValueError(
                    f"contains {address}, which no initiator can connect to; use the "
                    "address and port at which initiators reach this server"
                )
        return addresses


class InitiatorRule(Authentication):
    """An entry of `initiators`: the initiators that it allows, and the LUNs that they see.

    In the file, a string is shorthand for a rule with only a name or an address.
    """

    name: Restored[str | None] = Field(
        default=None,
        min_length=1,
        description="An initiator name, or a pattern with `*`, `?` and `[...]`.",
    )
    address: Restored[AddressRule | None] = Field(
        default=None, description="Address or network that the initiator connects from."
    )
    luns: Restored[LunMap | None] = Field(
        default=None,
        description="The LUN map for these initiators. Default: the target's `luns`.",
    )
    chap: Restored[ChapList] = Field(
        default=(),
        description="The CHAP user name and secret for these initiators. Default: the target's"
        " `chap`.",
    )
    mutual_chap: Restored[ChapConfig | None] = Field(
        default=None,
        description="The user name and secret with which the target authenticates itself to these"
        " initiators. Requires `chap` in the same entry.",
    )
    max_iops: Restored[MaxIops] = None
    max_throughput: Restored[MaxThroughput] = None

    @model_validator(mode="before")
    @classmethod
    def _from_text(cls, value: Any) -> Any:
        if not isinstance(value, str):
            return value
        copied = iscsi_names.copied_names(value)
        if len(copied) > 1 and not is_pattern(value):
            raise ValueError("contains several names; quote each one separately")
        value = copied[0] if copied else value
        if value[:4].lower() in iscsi_names.PREFIXES:
            return {"name": value}
        if is_pattern(value):
            return {"address" if _is_network(value) else "name": value}
        try:
            ipaddress.ip_network(value, strict=False)
        except ValueError:
            raise ValueError(
                "is neither an initiator name, a pattern nor an address; "
                f"write {iscsi_names.EXAMPLE_IQN!r}, 'iqn.*', '*' or '192.0.2.0/24'"
            ) from None
        return {"address": value}

    @field_validator("name")
    @classmethod
    def _normal_name(cls, name: str | None) -> str | None:
        if name is not None and len(copied := iscsi_names.copied_names(name)) == 1:
            name = copied[0]
        if name is None or is_pattern(name):
            return name and _check_pattern(iscsi_names.normalise(name))
        return iscsi_names.check_form(name)

    @property
    def has_rate_limit(self) -> bool:
        return self.max_iops is not None or self.max_throughput is not None

    @model_validator(mode="after")
    def _not_empty(self) -> Self:
        if self.name is None and self.address is None:
            raise ValueError("needs a `name` or an `address`")
        return self

    def __str__(self) -> str:
        address = str(self.address or "")
        if self.address is not None and self.address.num_addresses == 1:
            address = str(self.address.network_address)
        return " at ".join(part for part in (self.name, address) if part)


def is_pattern(name: str) -> bool:
    """Return whether the name has shell-style wildcards, which no valid iSCSI name contains."""
    return any(wildcard in name for wildcard in "*?[")


def _is_rule(text: str) -> bool:
    """Return whether the text is a valid entry of `initiators`."""
    try:
        InitiatorRule.model_validate(text)
    except ValueError:
        return False
    return True


def _is_network(text: str) -> bool:
    """Return whether the text is an address, whose brackets would otherwise suggest a pattern."""
    try:
        parse_network(text)
    except ValueError:
        return False
    return True


def _check_pattern(pattern: str) -> str:
    literal = next(i for i, character in enumerate(pattern) if character in "*?[")
    if not any(prefix[:literal] == pattern[:literal][:4] for prefix in iscsi_names.PREFIXES):
        raise ValueError(
            "matches no iSCSI name, because they all begin with iqn., eui. or naa.; "
            "use a pattern like 'iqn.1991-05.com.microsoft:*'"
        )
    # No name has a dot right after the colon, so this is the `.*` of a regular expression.
    return re.sub(r":\.\*$", ":*", pattern)


class TargetConfig(Authentication):
    """[targets."NAME"]: its disks, and which initiators may use them."""

    enabled: Restored[bool] = Field(
        default=True,
        description="`false` takes the target offline: its sessions are closed, logins are denied"
        " and discovery omits it. Its settings, disks and reservations are kept.",
    )
    luns: Restored[LunMap] = Field(
        default={},
        description="Maps LUNs (0 to 16383) to disk names. Windows requires LUN 0, and does not see"
        " LUNs above 255.",
    )
    initiators: Restored[tuple[InitiatorRule, ...]] = Field(
        default=(),
        description="The allowed initiators; all others are denied. The first match applies.",
    )
    alias: Annotated[
        Restored[str | None], Display("Alias", Group.GENERAL, "A descriptive name.")
    ] = Field(
        default=None,
        min_length=1,
        max_length=255,
        description="A descriptive name, which some initiators display. Commands accept it instead"
        " of the IQN.",
    )
    description: Annotated[
        Restored[str | None], Display("Description", Group.GENERAL, "A note for administrators.")
    ] = Field(default=None, description="A note for administrators. Initiators do not see it.")
    header_digest: Annotated[
        Restored[Digest],
        Display("Header digest", Group.TRANSFERS, "Protect headers with a checksum."),
    ] = Field(
        default="offered",
        description="CRC32C of headers: `off`, `offered` (the initiator decides) or `required`.",
    )
    data_digest: Annotated[
        Restored[Digest], Display("Data digest", Group.TRANSFERS, "Protect data with a checksum.")
    ] = Field(default="offered", description="CRC32C of data: `off`, `offered` or `required`.")
    connections_per_session: Annotated[
        Restored[int],
        Display("Connections per session", Group.SESSIONS, "More than one enables MC/S."),
    ] = Field(
        default=1,
        ge=1,
        le=4,  # each may exceed the memory budget by one command
        description="Maximum number of TCP connections in a session (MC/S). More connections add"
        " bandwidth, but no redundancy, because the session ends if one is lost.",
    )
    limits: Restored[TargetLimits] = Field(
        default=TargetLimits(), description="Negotiated session parameters and session limits."
    )

    @field_validator("initiators", mode="before")
    @classmethod
    def _one_each(cls, rules: Any) -> Any:
        """Split a string that contains several patterns into separate rules."""
        if not isinstance(rules, tuple):
            return rules
        separate: list[Any] = []
        for rule in rules:
            is_text = isinstance(rule, str) and is_pattern(rule)
            names = iscsi_names.copied_names(rule) if is_text else []
            separate += names if len(names) > 1 and all(map(_is_rule, names)) else [rule]
        return tuple(separate)

    @field_validator("alias")
    @classmethod
    def _one_line(cls, alias: str | None) -> str | None:
        if alias is not None and any(letter < " " for letter in alias):
            raise ValueError("contains a control character; remove it")  # NUL ends a login key
        return alias

    @property
    def all_luns(self) -> list[tuple[int, str]]:
        """All (LUN, disk) pairs, including those in per-initiator maps."""
        maps = [self.luns, *(rule.luns for rule in self.initiators if rule.luns)]
        return sorted({pair for luns in maps for pair in luns.items()})

    @property
    def disks(self) -> frozenset[str]:
        """The names of all its disks."""
        return frozenset(disk for _, disk in self.all_luns)


class GatewayConfig(Section):
    """[gateways.NAME]: one of a pair of servers that share Ceph disks."""

    portals: tuple[Portal, ...] = Field(
        min_length=1,
        examples=["192.0.2.1:3260"],
        description="Addresses to listen on, instead of `portals` in [server]. Both gateways need"
        " the same number in the same order, because each redirects logins to the matching address"
        " of the other.",
    )


@dataclass
class Source:
    """The text that a config was loaded from. It is ignored when configs are compared."""

    text: str = field(default="", compare=False, repr=False)
    deferred: dict[str, object] = field(default_factory=dict, compare=False, repr=False)
    """The values in its [server] table that await a restart. The config has the running ones."""


DEFAULT_PORTALS = tuple(map(str, ServerConfig.model_fields["portals"].default))


class Config(Section):
    """A complete config file."""

    server: Restored[ServerConfig] = Field(default={}, validate_default=True)
    disks: Restored[dict[SectionName, DiskConfig]] = Field(default={})
    targets: Restored[dict[TargetName, TargetConfig]] = Field(default={})
    gateways: Local[dict[SectionName, GatewayConfig]] = Field(default={})
    # In a backup's config, the jobs would prune the old server's backups and snapshots.
    backup_jobs: Rebuilt[dict[SectionName, BackupJobConfig]] = Field(default={})
    notifications: Annotated[Saved[dict[SectionName, NotificationConfig]], Trait.UNIQUE] = Field(
        default={}
    )
    snapshot_jobs: Rebuilt[dict[SectionName, SnapshotJobConfig]] = Field(default={})
    _source: Source = PrivateAttr(default_factory=Source)

    @property
    def jobs(self) -> dict[str, JobConfig]:
        """The backup jobs and the snapshot jobs, by name."""
        return {**self.snapshot_jobs, **self.backup_jobs}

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
        """The disks to keep closed: those of disabled targets, and some unmapped ones."""
        targets = self.targets.values()
        closed = {disk for target in targets if not target.enabled for disk in target.disks}
        closed.update(name for name, disk in self.disks.items() if disk.close_when_unmapped)
        return closed.difference(*(one.disks for one in targets if closed and one.enabled))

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
        """Default to write-through with `moves`, because a failover silently drops cached data."""
        server = info.data.get("server")
        if not isinstance(server, ServerConfig) or not server.moves:
            return disks
        return {
            name: disk
            if "write_cache" in disk.model_fields_set
            else disk.model_copy(update={"write_cache": False})
            for name, disk in disks.items()
        }
