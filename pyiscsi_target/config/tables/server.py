"""The keys of the [server] table. See `model` for the conventions."""

import ipaddress
import os
from pathlib import Path
from typing import Annotated

from pydantic import (
    AfterValidator,
    Field,
    ValidationInfo,
    field_validator,
)

from ...iscsi.constants import ISCSI_PORT
from ...util.os_errors import VOLUME
from ..values import Endpoint, format_size, parse_host
from .authentication import Authentication
from .display import Display, Group, Unit
from .fields import (
    WEB_PORT,
    CephUser,
    ConfigPath,
    Local,
    Portal,
    Program,
    Restarts,
    Restored,
    Saved,
    Size,
    SpecificPortal,
    Trait,
    WebAddress,
)
from .section import Section

MIN_MEMORY_LIMIT_BYTES = 64 << 20
# By default, Docker kills a container 10 s after it has asked it to stop. The flush needs time too.
_DRAIN_TIMEOUT_S = 5.0 if VOLUME in os.environ else 10.0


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
        Saved[tuple[SpecificPortal, ...]],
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
        " [multipath](how-to/multipath.md) over two networks, or if the server is behind NAT, as"
        " in a Docker network.",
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
        " [DRBD](how-to/drbd.md). `write_cache` then defaults to `false`, so that a failover"
        " loses no acknowledged write.",
    )
    ceph_conf: Local[Restarts[ConfigPath | None]] = Field(
        default=None,
        examples=["/etc/ceph/ceph.conf"],
        description="The Ceph configuration file for [`rbd:` disks](how-to/ceph.md). Default:"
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
        Trait.SECRET_BY_MISTAKE,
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
        Trait.SECRET,
        Trait.UNIQUE,
        Display("Alert program", Group.MANAGEMENT, "Runs when an alert is raised or clears."),
    ] = Field(
        default=(),
        examples=[["/usr/local/bin/notify-admins"]],
        description="A program and its arguments, run to [notify you](monitoring.md) when an alert"
        " is raised or clears. It runs as the server's user, without a shell. A relative path such"
        " as `./notify` starts at the config file's directory; a bare name is looked up in `PATH`.",
    )
    discovery: Annotated[Restored[Authentication], Trait.SECRET_BY_MISTAKE] = Field(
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
        default=_DRAIN_TIMEOUT_S,
        ge=0,
        le=600,
        description="Seconds that initiators have to finish and log out when the server stops. In"
        " the container image, the default is 5.",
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
        # An invalid `web_certificate` is absent from `info.data`, and has its own error.
        if info.data.get("web_certificate", True) is None:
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
