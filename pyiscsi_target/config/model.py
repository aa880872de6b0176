"""The keys of a config file: types, ranges, defaults and descriptions, each stated here once.

Each model checks one table; `fields` has the types of the keys. An error message has the form "what
is wrong; what to do"; `config.load` adds file, line, key and value.
"""

import ipaddress
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Literal, Self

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
        description="Addresses to listen on, IPv6 in brackets. The host needs one of them when the"
        " server starts, which listens at the others as soon as they exist. Port 0 chooses a free"
        " port.",
    )
    advertise: tuple[Portal, ...] = Field(
        default=(),
        description="Addresses at which initiators reach the server, if it has"
        " [two networks](multipath.md), or is behind NAT, such as in a Docker network. Discovery"
        " names them in place of `portals`.",
    )
    state_dir: Restarts[ConfigPath] = Field(
        default="state",
        validate_default=True,
        description="Directory for what must survive a restart: identities of disks, persistent"
        " reservations, port numbers. It is created only below the directory of the config file;"
        " elsewhere it must exist.",
    )
    moves: bool = Field(
        default=False,
        description="Two machines serve this folder in turn, as with [DRBD](two-machines.md). Then"
        " `write_cache` is `false` by default, so that no answered write is lost when the other"
        " machine takes over. Reservations stay, too.",
    )
    ceph_conf: Restarts[ConfigPath | None] = Field(
        default=None,
        examples=["/etc/ceph/ceph.conf"],
        description="The configuration of the Ceph cluster that has the [images](ceph.md) of"
        " `rbd:`. Not set: the one that the command `rbd` uses.",
    )
    ceph_user: Restarts[CephUser] = Field(
        default="admin",
        examples=["iscsi"],
        description="The name of the server in that cluster, without `client.`",
    )
    ceph_object: Restarts[str] = Field(
        default="pyiscsi-target",
        min_length=1,
        max_length=255,
        description="The object in each pool that has the identities and reservations of the images"
        " there. It belongs to one server at a time, so servers with different images in one pool"
        " need different names.",
    )
    parent_folders: tuple[ConfigPath, ...] = Field(
        default=(),
        description="Directories in which `.vhd` and `.vhdx` images may have their parents, besides"
        " their own directory.",
    )
    web: Restarts[WebAddress] = Field(
        default=Endpoint("127.0.0.1", WEB_PORT),
        description="Address and port of the [web page](web.md), which also has the metrics for"
        " Prometheus. `false`: none.",
    )
    metrics: Restarts[WebAddress] = Field(
        default=None,
        examples=["0.0.0.0:9861"],
        description="An address that serves only the metrics for Prometheus, without a token. It"
        " may be that of the web page.",
    )
    backup_folder: ConfigPath | None = Field(
        default=None,
        examples=["/srv/backups"],
        description="The folder to which the web page may [back up](backup.md) all disks.",
    )
    on_problem: tuple[Annotated[str, Field(min_length=1)], ...] = Field(
        default=(),
        examples=[["/usr/local/bin/tell-me"]],
        description="A program and its arguments, to [tell you](watching.md) when a problem"
        " begins or ends. It runs as the user of the server, without a shell.",
    )
    discovery: Authentication = Field(
        default=Authentication(),
        description="CHAP for discovery sessions: a table with `chap` and `mutual_chap`.",
    )
    memory_limit: Restarts[Size | None] = Field(
        default=None,
        examples=["1 GiB"],
        description="Memory for the data that all sessions have in transit, at least `64 MiB`."
        " Commands wait while it is used up. One disk gets at most half. Not set: half of the"
        " memory of the host or container, at most 1 GiB.",
    )
    max_connections: int | None = Field(
        default=None,
        ge=1,
        le=65535,
        description="Maximum number of TCP connections. Not set: as many as the limit on open files"
        " allows, at most 4096.",
    )
    max_connections_per_address: int = Field(
        default=512, ge=1, le=65535, description="Maximum number of TCP connections per address."
    )
    poll_us: Restarts[int] = Field(
        default=100,
        ge=0,
        le=1000,
        description="Microseconds that the server looks for the next command before it sleeps. This"
        " helps initiators with few commands in flight, and costs an idle server nothing. It looks"
        " up to five times as long for the end of a commit and what follows it. `0`: off."
        " Always off with less than two processors.",
    )
    login_timeout_s: float = Field(
        default=15.0, ge=0.1, le=600, description="Seconds that a login may take."
    )
    ping_interval_s: float = Field(
        default=30.0,
        ge=0.1,
        le=86400,
        description="Seconds of silence after which the server pings an initiator. One of two"
        " gateways does so after 3 seconds by default.",
    )
    ping_timeout_s: float = Field(
        default=15.0,
        ge=0.1,
        le=86400,
        description="Seconds that an initiator has to answer a ping before its session is closed.",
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
                    f"has {address}, which no initiator can connect to; use the "
                    "address and port of the host or router in front of this server"
                )
        return addresses


def _require_file(info: ValidationInfo) -> None:
    """Raise ValueError if the disk has no file to which a key could apply."""
    kind = schemes.kind_of(info.data.get("path", ""))
    if kind is not schemes.FILE:
        raise ValueError(f"has no effect on {kind.name}; remove it")


class DiskConfig(Section):
    """[disks.NAME]: one logical unit and where its data is stored."""

    path: Reopens[DiskPath] = Field(
        examples=["disks/data.img"],
        description="A file (a `.vhd` or `.vhdx` image; every other name is a raw disk), a block"
        " device, `rbd:POOL/IMAGE` for an [image in Ceph](ceph.md), or `ram:` for a disk in memory"
        " that is lost when the server stops.",
    )
    format: Reopens[Literal["raw", "vhd", "vhdx"] | None] = Field(
        default=None, description="Format of the file. Not set: the name of the file decides."
    )
    block_size: Reopens[Literal[512, 4096]] = Field(
        default=512,
        description="Logical block size in bytes. Do not change it on a disk that has data.",
    )
    physical_block_size: int | None = Field(
        default=None,
        ge=512,
        le=1024 * 1024,
        description="The size in bytes to which hosts should align. Not set: what the storage"
        " reports, but at most 4096, because SQL Server and ESXi refuse more.",
    )
    size_bytes: DiskSize | None = Field(
        default=None,
        alias="size",
        validate_default=True,
        description="Size of the disk. Needed to create a file, and for `ram:`. A larger value"
        " makes the disk grow at the next reload or start. To make it smaller, use `disk resize`.",
    )
    kind: Literal["fixed", "dynamic"] = Field(
        default="dynamic",
        validate_default=False,
        description="How a missing file is created: `dynamic` grows as it is written, `fixed`"
        " allocates all space at once.",
    )
    data_pool: str | None = Field(
        default=None,
        min_length=1,
        examples=["erasure-coded"],
        description="The pool for the data of a missing image in Ceph, if it is not the pool in"
        " `path`. It may be erasure-coded.",
    )
    differencing_of: Reopens[ConfigPath | None] = Field(
        default=None,
        examples=["golden.vhdx"],
        description="Parent image. The disk begins as a copy of this `.vhd` or `.vhdx` and stores"
        " only its own changes. Its file is created if it is missing. Many disks may share one"
        " parent, which must not change.",
    )
    read_only: Reopens[bool] = Field(default=False, description="Refuse all writes.")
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
        description="Hosts may write at the same time without a reservation, as `sbd` and cluster"
        " file systems do (GFS2, OCFS2, VMFS). `false`: the log warns of it.",
    )
    write_cache: bool = Field(
        default=True,
        description="Report a write cache. If the server's machine loses its power, hosts lose what"
        " they had not flushed. A host that restarts, too, knows that; one that goes on does not"
        " notice, but [`status` names it](disk-problems.md#the-servers-machine-has-lost-its-power)."
        " `false`: a write is on stable storage before it is answered, which takes longer."
        " Choose it if hosts go on while the server is away. It is the default with `moves`.",
    )
    thin: bool = Field(
        default=True, description="Thin provisioning: UNMAP (trim) frees the space of blocks."
    )
    copy_offload: bool = Field(
        default=True,
        description="Hosts may let this disk copy data by itself, and to and from other disks of"
        " their session (EXTENDED COPY, VAAI). `false`: they read and write it.",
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
        description="Warn initiators of a thin disk when its file system, or its `space_limit`, has"
        " less free space than this. `0`: never. Not set: a tenth of the disk, at least 1 GiB, if"
        " the disk can still grow by more than the free space.",
    )
    max_iops: MaxIops = None
    max_throughput: MaxThroughput = None
    vendor: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=VENDOR_LENGTH,
        description="Vendor in INQUIRY data, up to 8 characters. Not set: that of this program.",
    )
    product: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=PRODUCT_LENGTH,
        description="Product in INQUIRY data, up to 16 characters. Not set: that of this program.",
    )
    revision: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=REVISION_LENGTH,
        description="Revision of the product in INQUIRY data, up to 4 characters. Not set: that of"
        " this program.",
    )
    serial: Reopens[PrintableAscii | None] = Field(
        default=None,
        min_length=1,
        max_length=SERIAL_MAXIMUM_LENGTH,
        description="Serial number, up to 64 characters. Not set: a random one, stored in"
        " `state_dir`.",
    )

    naa: Reopens[NaaName | None] = Field(
        default=None,
        examples=["naa.6001405f2a3b4c5d6e7f8091a2b3c4d5"],
        description="The NAA name that the disk had on another target, so that hosts keep its"
        " device path (`/dev/disk/by-id/wwn-0x...`). Not set: a random one, stored in `state_dir`.",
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
        """Folders for the parents of its image: those `allowed` to all, and the golden image's."""
        named = () if self.differencing_of is None else folders_of(self.differencing_of)
        return (*allowed, *named)

    @property
    def is_volatile(self) -> bool:
        return self.discard_on_exit or schemes.is_volatile(self.path)

    @property
    def image_format(self) -> ImageFormat:
        """What `format` says, or else the name of the file."""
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
            raise ValueError("is for images in Ceph only; remove it")
        if pool is not None and info.data.get("size_bytes") is None:
            raise ValueError("is only used to create the image; add size, or remove data_pool")
        return pool

    @field_validator("differencing_of")
    @classmethod
    def _of_the_same_format(cls, parent: Path | None, info: ValidationInfo) -> Path | None:
        if parent is None:
            return None
        if info.data.get("size_bytes") is not None:
            raise ValueError("gives the disk the size of its parent; remove size and kind")
        path = info.data.get("path", "")
        formats = {format_of(Path(path)), _image_format(info.data.get("format"), path)}
        formats.add(format_of(parent))
        if len(formats) > 1 or ImageFormat.RAW in formats:
            raise ValueError("has another format than path; use two .vhdx files or two .vhd files")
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
            raise ValueError("is missing; a disk in memory needs it: add size = '1 GiB'")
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
    """An entry of `initiators`: which initiators it admits, and what they see.

    In the file a string stands for a rule with only a name or an address.
    """

    name: str | None = Field(
        default=None,
        min_length=1,
        description="Name of the initiator, or a pattern with `*`, `?` and `[...]`.",
    )
    address: AddressRule | None = Field(
        default=None, description="Address or network that the initiator connects from."
    )
    luns: LunMap | None = Field(
        default=None,
        description="LUN map for these initiators. Not set: the `luns` of the target.",
    )
    chap: ChapList = Field(
        default=(),
        description="The name and secret with which these initiators must log in. Not set: those of"
        " the target.",
    )
    mutual_chap: ChapConfig | None = Field(
        default=None,
        description="The name and secret with which the target answers these initiators. Needs a"
        " `chap` of their own.",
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
            raise ValueError("has several names; write each one in quotes of its own")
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
    """Whether the name has shell-style wildcards; no valid iSCSI name holds one of these."""
    return any(wildcard in name for wildcard in "*?[")


def _is_rule(text: str) -> bool:
    """Whether the text can be an entry of `initiators`."""
    try:
        InitiatorRule.model_validate(text)
    except ValueError:
        return False
    return True


def _is_network(text: str) -> bool:
    """Whether this is an address in brackets, and no pattern."""
    try:
        parse_network(text)
    except ValueError:
        return False
    return True


def _check_pattern(pattern: str) -> str:
    literal = next(i for i, character in enumerate(pattern) if character in "*?[")
    if not any(prefix[:literal] == pattern[:literal][:4] for prefix in iscsi_names.PREFIXES):
        raise ValueError(
            "matches no iSCSI name, since they begin with iqn., eui. or naa.; "
            "use a pattern like 'iqn.1991-05.com.microsoft:*'"
        )
    # No name goes on with a dot after its colon: this is the `.*` of a regular expression.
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
        description="The disks: LUN number (0 to 16383) = name of the disk. Windows needs a"
        " LUN 0, and sees none above 255.",
    )
    initiators: tuple[InitiatorRule, ...] = Field(
        default=(),
        description="Who is admitted; nobody by default. The first entry that matches decides.",
    )
    alias: str | None = Field(
        default=None,
        min_length=1,
        max_length=255,
        description="A description for people, which some initiators show.",
    )
    header_digest: Digest = Field(
        default="offered",
        description="CRC32C of headers: `off`, `offered` (the initiator decides) or `required`.",
    )
    data_digest: Digest = Field(
        default="offered", description="CRC32C of data: `off`, `offered` or `required`."
    )
    limits: TargetLimits = Field(
        default=TargetLimits(), description="What the target offers in a login."
    )

    @field_validator("initiators", mode="before")
    @classmethod
    def _one_each(cls, rules: Any) -> Any:
        """Several patterns in one text are several rules."""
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
            raise ValueError("contains a control character; remove it")  # it would end the key
        return alias

    @property
    def all_luns(self) -> list[tuple[int, str]]:
        """All pairs of a LUN and its disk, those of single initiators included."""
        maps = [self.luns, *(rule.luns for rule in self.initiators if rule.luns)]
        return sorted({pair for luns in maps for pair in luns.items()})

    @property
    def disks(self) -> frozenset[str]:
        """The names of all its disks."""
        return frozenset(disk for _, disk in self.all_luns)


class GatewayConfig(Section):
    """[gateways.NAME]: one of two servers that have the same disks in Ceph."""

    portals: tuple[Portal, ...] = Field(
        min_length=1,
        examples=["192.0.2.1:3260"],
        description="Addresses to listen on, in place of `portals` in [server]. The other gateway"
        " needs as many, in the same order: each sends hosts to the address in the same place.",
    )


class Config(Section):
    """A whole config file."""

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
        """The other machine gets only what is on stable storage, and hosts do not notice."""
        server = info.data.get("server")
        if not isinstance(server, ServerConfig) or not server.moves:
            return disks
        return {
            name: disk
            if "write_cache" in disk.model_fields_set
            else disk.model_copy(update={"write_cache": False})
            for name, disk in disks.items()
        }
