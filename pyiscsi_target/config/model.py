"""The config keys: their types, ranges, defaults and descriptions.

Each model validates one TOML table, using the types in `fields`. Error messages have the form "what
is wrong; what to do", and `config.load` adds the file, line, key and value.
"""

import ipaddress
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import (
    Field,
    ValidationInfo,
    field_validator,
    model_validator,
)

from ..iscsi.constants import ISCSI_PORT
from ..scsi.identifiers import (
    PRODUCT_LENGTH,
    REVISION_LENGTH,
    SERIAL_MAXIMUM_LENGTH,
    VENDOR_LENGTH,
)
from ..storage import schemes
from ..storage.blocks.chain import folders_of
from ..storage.create import ImageFormat, format_of
from . import iscsi_names
from .authentication import Authentication as Authentication
from .authentication import ChapConfig as ChapConfig
from .authentication import ChapList
from .fields import (
    WEB_PORT,
    AddressRule,
    CephUser,
    ConfigPath,
    Digest,
    DiskPath,
    DiskSize,
    Eui64,
    LunMap,
    MaxIops,
    MaxThroughput,
    NaaName,
    Portal,
    PrintableAscii,
    Program,
    Reopens,
    Restarts,
    SectionName,
    Size,
    SpaceWarning,
    TargetName,
    WebAddress,
)
from .section import Section
from .target_limits import TargetLimits as TargetLimits
from .values import Endpoint, format_size, parse_network

MIN_MEMORY_LIMIT_BYTES = 64 << 20


class ServerConfig(Section):
    """[server]: settings for all targets."""

    portals: tuple[Portal, ...] = Field(
        default=(Endpoint("0.0.0.0", ISCSI_PORT), Endpoint("::", ISCSI_PORT)),
        min_length=1,
        description="Addresses to listen on, with IPv6 addresses in brackets. At least one must"
        " exist at startup; the server listens on the others as soon as they appear. Port 0 selects"
        " a free port.",
    )
    advertise: tuple[Portal, ...] = Field(
        default=(),
        description="Addresses that discovery returns instead of `portals`. Set this for"
        " [multipath](connecting.md) over two networks, or if the server is behind NAT, as in a"
        " Docker network.",
    )
    state_dir: Restarts[ConfigPath] = Field(
        default="state",
        validate_default=True,
        description="Directory for persistent state: serial numbers and WWNs, persistent"
        " reservations, and port numbers. It is created automatically only if it is inside the"
        " config file's directory.",
    )
    moves: bool = Field(
        default=False,
        description="Set this if the directory fails over between two servers, as with"
        " [DRBD](high-availability.md). `write_cache` then defaults to `false`, so that a failover"
        " loses no acknowledged write. Reservations also survive the failover.",
    )
    ceph_conf: Restarts[ConfigPath | None] = Field(
        default=None,
        examples=["/etc/ceph/ceph.conf"],
        description="The Ceph configuration file for [`rbd:` disks](high-availability.md). Default:"
        " the file that the `rbd` command uses.",
    )
    ceph_user: Restarts[CephUser] = Field(
        default="admin",
        examples=["iscsi"],
        description="The Ceph user name, without the `client.` prefix.",
    )
    ceph_object: Restarts[str] = Field(
        default="pyiscsi-target",
        min_length=1,
        max_length=255,
        description="The name of the object in each pool that stores the serial numbers and"
        " reservations of its images. Only one server can own it at a time, so servers that use"
        " different images in the same pool need different names.",
    )
    parent_folders: tuple[ConfigPath, ...] = Field(
        default=(),
        description="Additional directories that may contain the parents of `.vhd` and `.vhdx`"
        " images. An image's own directory is always allowed.",
    )
    web: Restarts[WebAddress] = Field(
        default=Endpoint("127.0.0.1", WEB_PORT),
        description="Address and port of the [web UI](monitoring.md), which also serves the"
        " Prometheus metrics. `false` disables it.",
    )
    metrics: Restarts[WebAddress] = Field(
        default=None,
        examples=["0.0.0.0:9861"],
        description="An address that serves the Prometheus metrics without a token. It may be the"
        " same as `web`.",
    )
    backup_folder: ConfigPath | None = Field(
        default=None,
        examples=["/srv/backups"],
        description="The destination directory for [backups](backup.md) started from the web UI.",
    )
    on_problem: Program = Field(
        default=(),
        examples=[["/usr/local/bin/notify-admins"]],
        description="A program and its arguments, run to [notify you](monitoring.md) when an alert"
        " is raised or clears. It runs as the server's user, without a shell. A relative path such"
        " as `./notify` starts at the config file's directory; a bare name is looked up in `PATH`.",
    )
    discovery: Authentication = Field(
        default=Authentication(),
        description="CHAP for discovery sessions: a table with `chap` and `mutual_chap`.",
    )
    memory_limit: Restarts[Size | None] = Field(
        default=None,
        examples=["1 GiB"],
        description="Memory for the in-flight data of all sessions, at least `64 MiB`. Commands"
        " wait when it is exhausted, and one disk can use at most half of it. Default: half of the"
        " machine's or container's memory, up to 1 GiB.",
    )
    max_connections: int | None = Field(
        default=None,
        ge=1,
        le=65535,
        description="Maximum number of TCP connections. Default: as many as the open file limit"
        " allows, up to 4096.",
    )
    max_connections_per_address: int = Field(
        default=512, ge=1, le=65535, description="Maximum number of TCP connections per address."
    )
    poll_us: Restarts[int] = Field(
        default=100,
        ge=0,
        le=1000,
        description="Microseconds to busy-poll for the next command before sleeping. This reduces"
        " latency at low queue depths, and uses no CPU on an idle server. The server polls up to"
        " five times as long for a flush to complete and for the command that follows it. `0`"
        " disables polling, which is always off with fewer than two CPUs.",
    )
    login_timeout_s: float = Field(
        default=15.0, ge=0.1, le=600, description="Seconds that a login may take."
    )
    ping_interval_s: float = Field(
        default=30.0,
        ge=0.1,
        le=86400,
        description="Seconds of inactivity before the server pings an initiator (NOP-In). In a"
        " gateway pair, the default is 3.",
    )
    ping_timeout_s: float = Field(
        default=15.0,
        ge=0.1,
        le=86400,
        description="Seconds to wait for a ping response before closing the session.",
    )
    drain_timeout_s: float = Field(
        default=10.0,
        ge=0,
        le=600,
        description="Seconds that initiators have to finish and log out when the server stops.",
    )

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


def _require_file(info: ValidationInfo) -> None:
    """Raise ValueError unless the disk is backed by a file."""
    kind = schemes.kind_of(info.data.get("path", ""))
    if kind is not schemes.FILE:
        raise ValueError(f"has no effect on {kind.name}; remove it")


class DiskConfig(Section):
    """[disks.NAME]: one logical unit and where its data is stored."""

    path: Reopens[DiskPath] = Field(
        examples=["disks/data.img"],
        description="A file, a block device, `rbd:POOL/IMAGE` for a [Ceph image]"
        "(high-availability.md), or `ram:` for a RAM disk that is lost when the server stops. A"
        " file is a raw image unless its name ends in `.vhd` or `.vhdx`.",
    )
    format: Reopens[Literal["raw", "vhd", "vhdx"] | None] = Field(
        default=None, description="The image format. Default: determined by the file extension."
    )
    block_size: Reopens[Literal[512, 4096]] = Field(
        default=512,
        description="Logical block size in bytes. Do not change it on a disk that has data.",
    )
    physical_block_size: int | None = Field(
        default=None,
        ge=512,
        le=1024 * 1024,
        description="The physical sector size in bytes, to which initiators align. Default: the"
        " size that the storage reports, up to 4096, because SQL Server and ESXi reject more.",
    )
    size_bytes: DiskSize | None = Field(
        default=None,
        alias="size",
        validate_default=True,
        description="The disk size. Required to create a file, and for `ram:`. Increasing it"
        " expands the disk at the next reload or start. To shrink a disk, use `disk resize`.",
    )
    kind: Literal["fixed", "dynamic"] = Field(
        default="dynamic",
        validate_default=False,
        description="How a missing file is created: `dynamic` grows as it is written, and `fixed`"
        " allocates all space up front.",
    )
    data_pool: str | None = Field(
        default=None,
        min_length=1,
        examples=["erasure-coded"],
        description="A separate pool, which may be erasure-coded, for the data of a Ceph image that"
        " the server creates.",
    )
    differencing_of: Reopens[ConfigPath | None] = Field(
        default=None,
        examples=["golden.vhdx"],
        description="A parent `.vhd` or `.vhdx` image. The disk starts with the parent's content"
        " and stores only its own changes, in a file that is created if it is missing. Many disks"
        " may share one parent, which must not be modified.",
    )
    read_only: Reopens[bool] = Field(default=False, description="Reject all writes.")
    discard_on_exit: Reopens[bool] = Field(
        default=False,
        description="Discard all writes when the server stops. The file never changes, so several"
        " disks may share it.",
    )
    removable: bool = Field(
        default=False,
        description="Report a removable medium, which initiators may eject and load.",
    )
    multi_writer: bool = Field(
        default=False,
        description="Set this if initiators write concurrently without a reservation, as `sbd` and"
        " cluster file systems (GFS2, OCFS2, VMFS) do. Otherwise, such writes raise an alert.",
    )
    write_cache: bool = Field(
        default=True,
        description="Enable write-back caching. If the server loses power, writes that were not"
        " flushed are lost. An initiator that stays up does not notice this, but the server"
        " [raises an alert](troubleshooting.md). `false` selects write-through: each write reaches"
        " stable storage before it is acknowledged, which is slower. Use that if initiators keep"
        " running while the server is down. With `moves`, the default is `false`.",
    )
    thin: bool = Field(
        default=True, description="Thin provisioning: UNMAP (trim) frees the space of blocks."
    )
    copy_offload: bool = Field(
        default=True,
        description="Allow initiators to offload copies within this disk and between the disks of a"
        " session (EXTENDED COPY, VAAI).",
    )
    space_limit: Reopens[Size | None] = Field(
        default=None,
        examples=["20 GiB"],
        description="Maximum size of a `.vhd` or `.vhdx` file. Writes that need more fail as if the"
        " file system were full.",
    )
    space_warning: SpaceWarning | None = Field(
        default=None,
        examples=["20 GiB"],
        description="Warn the initiators of a thin disk when the free space on its file system, or"
        " under its `space_limit`, falls below this value. `0` disables the warning. Default: 10%"
        " of the disk size, at least 1 GiB, and only if the disk could outgrow the free space.",
    )
    max_iops: MaxIops = None
    max_throughput: MaxThroughput = None
    vendor: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=VENDOR_LENGTH,
        description="The vendor in INQUIRY data, up to 8 characters. Default: `PYISCSI`.",
    )
    product: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=PRODUCT_LENGTH,
        description="The product in INQUIRY data, up to 16 characters. Default: `Virtual Disk`.",
    )
    revision: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=REVISION_LENGTH,
        description="The product revision in INQUIRY data, up to 4 characters. Default: `0001`.",
    )
    serial: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=SERIAL_MAXIMUM_LENGTH,
        description="The serial number, up to 64 characters. Default: generated once and stored in"
        " `state_dir`.",
    )

    naa: Reopens[NaaName | None] = Field(
        default=None,
        examples=["naa.6001405f2a3b4c5d6e7f8091a2b3c4d5"],
        description="The WWN (NAA designator) that the disk had on another target, so that its"
        " `/dev/disk/by-id/wwn-0x...` path stays the same. Default: generated once and stored in"
        " `state_dir`.",
    )
    eui64: Reopens[Eui64 | None] = Field(
        default=None,
        examples=["eui.3766663562363837"],
        description="The EUI-64 that the disk had on another target, such as SCST. Unless `naa` is"
        " also set, the disk reports no WWN, because initiators would prefer it to the EUI-64.",
    )
    t10_id: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=VENDOR_LENGTH + 1,
        max_length=VENDOR_LENGTH + PRODUCT_LENGTH + SERIAL_MAXIMUM_LENGTH,
        examples=["FREEBSD MYDEVID   0"],
        description="The T10 vendor ID designator that the disk had on another target, such as"
        " FreeBSD's: the vendor padded to 8 characters, then the device ID, including all spaces."
        " The disk then reports a WWN or an EUI-64 only if `naa` or `eui64` is also set.",
    )

    def parent_folders(self, allowed: Iterable[Path]) -> tuple[Path, ...]:
        """Return the directories to search for parents: `allowed`, and that of its own parent."""
        named = () if self.differencing_of is None else folders_of(self.differencing_of)
        return (*allowed, *named)

    @property
    def is_volatile(self) -> bool:
        return self.discard_on_exit or schemes.is_volatile(self.path)

    @property
    def image_format(self) -> ImageFormat:
        """The configured `format`, or else the one that the file extension implies."""
        return _image_format(self.format, self.path)

    @field_validator("format")
    @classmethod
    def _of_a_file(cls, image_format: str | None, info: ValidationInfo) -> str | None:
        if image_format:
            _require_file(info)
        return image_format

    @field_validator("kind")
    @classmethod
    def _kind_of_new_file(cls, kind: str, info: ValidationInfo) -> str:
        _require_file(info)
        if info.data.get("size_bytes") is None:
            raise ValueError("is only used to create the file; add size, or remove kind")
        return kind

    @field_validator("data_pool")
    @classmethod
    def _of_new_image(cls, pool: str | None, info: ValidationInfo) -> str | None:
        if pool is not None and not schemes.is_in_ceph(info.data.get("path", "")):
            raise ValueError("applies only to Ceph images; remove it")
        if pool is not None and info.data.get("size_bytes") is None:
            raise ValueError("is only used to create the image; add size, or remove data_pool")
        return pool

    @field_validator("differencing_of")
    @classmethod
    def _of_the_same_format(cls, parent: Path | None, info: ValidationInfo) -> Path | None:
        if parent is None:
            return None
        if info.data.get("size_bytes") is not None:
            raise ValueError("makes the disk inherit its parent's size; remove size and kind")
        path = info.data.get("path", "")
        formats = {format_of(Path(path)), _image_format(info.data.get("format"), path)}
        formats.add(format_of(parent))
        if len(formats) > 1 or ImageFormat.RAW in formats:
            raise ValueError("must have the same format as path; use two .vhdx or two .vhd files")
        return parent

    @field_validator("discard_on_exit")
    @classmethod
    def _something_to_discard(cls, discards: bool, info: ValidationInfo) -> bool:
        if discards and info.data.get("read_only"):
            raise ValueError("has no effect on a read-only disk; remove it or read_only")
        if discards:
            _require_file(info)
        return discards

    @field_validator("space_limit")
    @classmethod
    def _of_what_grows(cls, limit_bytes: int | None, info: ValidationInfo) -> int | None:
        if limit_bytes is None:
            return None
        path = info.data.get("path", "")
        if _image_format(info.data.get("format"), path) is ImageFormat.RAW:
            raise ValueError("works with .vhd and .vhdx images only; remove it")
        if info.data.get("discard_on_exit") or info.data.get("read_only"):
            raise ValueError("has no effect with read_only or discard_on_exit; remove it")
        return limit_bytes

    @field_validator("physical_block_size")
    @classmethod
    def _physical_holds_logical(cls, physical: int | None, info: ValidationInfo) -> int | None:
        logical = info.data.get("block_size", 512)
        if physical is not None and (physical < logical or physical & (physical - 1)):
            raise ValueError(
                f"is not a power of two, or less than block_size; use {max(logical, 4096)}"
            )
        return physical

    @field_validator("size_bytes")
    @classmethod
    def _whole_blocks(cls, size_bytes: int | None, info: ValidationInfo) -> int | None:
        path, block = info.data.get("path", ""), info.data.get("block_size", 512)
        if size_bytes is None and schemes.is_volatile(path):
            raise ValueError("is missing, but a RAM disk needs one; add size = '1 GiB'")
        if size_bytes is not None and size_bytes % block:
            rounded = -(-size_bytes // block) * block
            raise ValueError(f"is not a multiple of the block size {block}; use {rounded}")
        return size_bytes


def _image_format(named: str | None, path: str) -> ImageFormat:
    if named:
        return ImageFormat[named.upper()]
    file = schemes.image_path(path, Path())
    return ImageFormat.RAW if file is None else format_of(file)


class InitiatorRule(Authentication):
    """An entry of `initiators`: the initiators that it allows, and the LUNs that they see.

    In the file, a string is shorthand for a rule with only a name or an address.
    """

    name: str | None = Field(
        default=None,
        min_length=1,
        description="An initiator name, or a pattern with `*`, `?` and `[...]`.",
    )
    address: AddressRule | None = Field(
        default=None, description="Address or network that the initiator connects from."
    )
    luns: LunMap | None = Field(
        default=None,
        description="The LUN map for these initiators. Default: the target's `luns`.",
    )
    chap: ChapList = Field(
        default=(),
        description="The CHAP user name and secret for these initiators. Default: the target's"
        " `chap`.",
    )
    mutual_chap: ChapConfig | None = Field(
        default=None,
        description="The user name and secret with which the target authenticates itself to these"
        " initiators. Requires `chap` in the same entry.",
    )
    max_iops: MaxIops = None
    max_throughput: MaxThroughput = None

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

    enabled: bool = Field(
        default=True,
        description="`false` takes the target offline: its sessions are closed, logins are denied"
        " and discovery omits it. Its settings, disks and reservations are kept.",
    )
    luns: LunMap = Field(
        default={},
        description="Maps LUNs (0 to 16383) to disk names. Windows requires LUN 0, and does not see"
        " LUNs above 255.",
    )
    initiators: tuple[InitiatorRule, ...] = Field(
        default=(),
        description="The allowed initiators; all others are denied. The first match applies.",
    )
    alias: str | None = Field(
        default=None,
        min_length=1,
        max_length=255,
        description="A descriptive name, which some initiators display.",
    )
    header_digest: Digest = Field(
        default="offered",
        description="CRC32C of headers: `off`, `offered` (the initiator decides) or `required`.",
    )
    data_digest: Digest = Field(
        default="offered", description="CRC32C of data: `off`, `offered` or `required`."
    )
    limits: TargetLimits = Field(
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


class Config(Section):
    """A complete config file."""

    server: ServerConfig = Field(default={}, validate_default=True)
    disks: dict[SectionName, DiskConfig] = Field(default={})
    targets: dict[TargetName, TargetConfig] = Field(default={})
    gateways: dict[SectionName, GatewayConfig] = Field(default={})

    @property
    def offline_disks(self) -> set[str]:
        """The disks that are mapped only to disabled targets."""
        targets = self.targets.values()
        disabled = {disk for target in targets if not target.enabled for disk in target.disks}
        return disabled.difference(*(one.disks for one in targets if disabled and one.enabled))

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
