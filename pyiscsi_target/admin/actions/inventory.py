"""Lists a config's targets, disks and initiators, for the `list` commands and the web UI.

The config and the image headers provide the settings. The status of the running server, if there is
one, adds the connection state. Images are read without locks, so they may be in use.
"""

import os
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Literal, cast
from uuid import UUID, uuid5

from typing_extensions import TypedDict

from ...config.model import Config, DiskConfig, InitiatorRule, TargetConfig, is_pattern
from ...config.pipe import base_dir_of
from ...config.values import parse_endpoint
from ...disks.identities import identities_of, seeds_of
from ...log import iso_time
from ...scsi.identifiers import Identity
from ...server.access.acl import ConfiguredTargets, parse_address
from ...server.access.acl_index import RuleIndex
from ...state.store import DryRunStore
from ...storage.base import StorageError
from ...storage.create import ImageFormat
from ...storage.file.allocation import space_used
from ...storage.images.orphans import parent_of, unlocked
from ...storage.images.snapshots import list_snapshots
from ...storage.schemes import image_path, split, without_filters
from ...storage.vhd.format import DiskType
from ...storage.vhd.layout import read_origin
from ...storage.vhdx.header import read_headers
from ...storage.vhdx.metadata import read_metadata, read_regions
from ...util.os_errors import reason
from ..control import Json, NotRunning, ask
from ..control.names import (
    OperatingSystem,
    display_name,
    microsoft_id,
    operating_system,
    short_names,
)
from ..control.schema import DiskReport, LunReport, SessionReport, StatusReport

BURST_LIMITS = ("max_burst_length", "first_burst_length", "max_recv_data_segment_length")
_SNAPSHOT_IDS = UUID("7b1f0d5e-3c52-4b0a-9a57-6f1c2d8e4a90")


class LunInfo(LunReport):
    """A LUN, its disk, and the `path` of that disk."""

    path: str


class ConnectionInfo(TypedDict):
    """A session on a target."""

    initiator: str
    address: str
    isid: str


class PortalInfo(TypedDict):
    """An address that the server listens on."""

    address: str
    port: int


class AccessRuleInfo(TypedDict):
    """An entry in a target's `initiators`."""

    rule: str
    """The entry as `deny` accepts it."""
    id: str
    """The entry in the notation of Microsoft's iSCSI Target Server, such as `IQN:iqn...`."""
    kind: Literal["name", "pattern", "address"]
    name: str | None
    address: str | None
    short_name: str
    connected: list[str] | None
    """The initiators that are logged in through this entry; null if no server is running."""
    chap_users: list[str]
    """The entry's own CHAP users, which replace those of the target."""
    luns: list[LunReport] | None
    """The entry's own LUN map, which replaces that of the target."""


class TargetInfo(TypedDict):
    """A target and its access rules."""

    name: str
    short_name: str
    display_name: str
    """The alias, or else the part of the name after the colon."""
    alias: str | None
    description: str | None
    enabled: bool
    luns: list[LunInfo]
    initiators: list[AccessRuleInfo]
    chap_users: list[str]
    mutual_chap: bool
    mutual_chap_user: str | None
    limits: dict[str, int]
    """The data lengths that the target offers at login, in bytes."""
    sessions: int | None
    """Null if no server is running."""
    connections: list[ConnectionInfo]


class MappingInfo(TypedDict):
    """A LUN at which a disk is mapped."""

    target: str
    target_display_name: str
    lun: int


class SnapshotInfo(TypedDict):
    """A snapshot of a disk."""

    id: str
    """A GUID that no other snapshot has, even an earlier one with the same name."""
    name: str
    taken: str
    file_bytes: int
    complete: bool
    """False if its deletion was interrupted."""


class DiskInfo(TypedDict):
    """A disk. Values that are unknown, such as before it is first served, are null."""

    name: str
    path: str
    description: str | None
    format: str
    """`vhdx`, `vhd`, `raw`, `device`, `rbd` or `ram`."""
    provisioning: str | None
    """`fixed`, `dynamic` or `differencing`."""
    parent: str | None
    """The image that the disk is based on, apart from its own snapshots."""
    size_bytes: int | None
    allocated_bytes: int | None
    """The space that the image and its snapshots use."""
    block_size: int
    read_only: bool
    serial: str | None
    wwn: str | None
    """The NAA identifier in hexadecimal."""
    luns: list[MappingInfo]
    connected: bool
    """Whether a session has access to it."""
    supports_snapshots: bool
    snapshots: list[SnapshotInfo]
    """Oldest first."""
    problem: str | None


class DeniedLoginInfo(TypedDict):
    """An initiator's most recent denied login."""

    address: str
    target: str
    reason: str
    time: str


class InitiatorInfo(TypedDict):
    """An initiator that is named in the config, is connected, or was recently denied access."""

    name: str
    short_name: str
    alias: str | None
    os: OperatingSystem | None
    """Guessed from the name."""
    state: Literal["connected", "disconnected", "denied"] | None
    """Null if no server is running."""
    targets: list[str]
    """The targets that list it by name, or that it is logged in to."""
    addresses: list[str]
    sessions: int | None
    denied: DeniedLoginInfo | None


class Inventory(TypedDict):
    """Everything that a config serves."""

    running: bool
    targets: list[TargetInfo]
    disks: list[DiskInfo]
    initiators: list[InitiatorInfo]


def read_inventory(config: Config, file: Path, status: StatusReport | None) -> Inventory:
    """List the contents of the config at `file`. Blocking. Raises ExpectedError."""
    return {
        "running": status is not None,
        "targets": list_targets(config, status),
        "disks": list_disks(config, file, status),
        "initiators": list_initiators(config, status),
    }


def current_status(config: Config) -> StatusReport | None:
    """Return the status of the running server, or None if there is none. Raises ControlError."""
    try:
        return cast(StatusReport, ask(config.server.state_dir, "status"))
    except NotRunning:
        return None


def denied_logins(config: Config) -> list[Json]:
    """Return the running server's recent denied logins, oldest first. Raises ControlError."""
    try:
        logins: list[Json] = ask(config.server.state_dir, "refused_logins")["refused_logins"]
    except NotRunning:
        return []
    return logins


def named_initiators(targets: Iterable[TargetConfig]) -> set[str]:
    """Return the initiators that these targets allow by name."""
    names = (rule.name for target in targets for rule in target.initiators)
    return {name for name in names if name is not None and not is_pattern(name)}


def address_of(session: SessionReport) -> str:
    """Return the initiator's IP address without the port."""
    return session["address"].rpartition(":")[0].strip("[]")


def list_portals(config: Config, status: StatusReport | None) -> list[PortalInfo]:
    """List the portals of the running server, or else those in the config."""
    portals = map(parse_endpoint, status["server"]["portals"]) if status else config.server.portals
    return [{"address": portal.host, "port": portal.port} for portal in portals]


# Targets


def list_targets(config: Config, status: StatusReport | None) -> list[TargetInfo]:
    """List the targets in config order."""
    sessions: dict[str, list[SessionReport]] = defaultdict(list)
    for session in status["sessions"] if status else ():
        sessions[session["target"]].append(session)
    aliases = status.get("aliases", {}) if status else {}
    short = short_names(config.targets)
    short_initiators = short_names(named_initiators(config.targets.values()), aliases)
    return [
        {
            "name": name,
            "short_name": short[name],
            "display_name": display_name(name, target.alias),
            "alias": target.alias,
            "description": target.description,
            "enabled": target.enabled,
            "luns": [
                {"lun": lun, "disk": disk, "path": config.disks[disk].path}
                for lun, disk in sorted(target.luns.items())
            ],
            "initiators": _rules(target, sessions[name] if status else None, short_initiators),
            "chap_users": [chap.user for chap in target.chap],
            "mutual_chap": target.mutual_chap is not None,
            "mutual_chap_user": target.mutual_chap.user if target.mutual_chap else None,
            "limits": {key: getattr(target.limits, key) for key in BURST_LIMITS},
            "sessions": len(sessions[name]) if status else None,
            "connections": [*map(_connection, sessions[name])],
        }
        for name, target in config.targets.items()
    ]


def _connection(session: SessionReport) -> ConnectionInfo:
    isid = session.get("initiator_port", "").rpartition(",0x")[2]
    return {"initiator": session["initiator"], "address": address_of(session), "isid": isid}


def _rules(
    target: TargetConfig, sessions: Sequence[SessionReport] | None, short: Mapping[str, str]
) -> list[AccessRuleInfo]:
    index = RuleIndex(target.initiators)
    connected: dict[int, set[str]] = defaultdict(set)  # by the id of the rule
    for session in sessions or ():
        rule = index.first(session["initiator"], parse_address(address_of(session)))
        connected[id(rule)].add(session["initiator"])
    return [
        {
            "rule": str(rule),
            "id": microsoft_id(rule),
            "kind": _kind(rule),
            "name": rule.name,
            "address": None if rule.address is None else str(rule.address),
            "short_name": short.get(str(rule), str(rule)),
            "connected": None if sessions is None else sorted(connected[id(rule)]),
            "chap_users": [chap.user for chap in rule.chap],
            "luns": None if rule.luns is None else _luns(rule.luns),
        }
        for rule in target.initiators
    ]


def _kind(rule: InitiatorRule) -> Literal["name", "pattern", "address"]:
    if rule.name is None:
        return "address"
    return "pattern" if is_pattern(rule.name) else "name"


def _luns(luns: Mapping[int, str]) -> list[LunReport]:
    return [{"lun": lun, "disk": disk} for lun, disk in sorted(luns.items())]


# Initiators


def list_initiators(config: Config, status: StatusReport | None) -> list[InitiatorInfo]:
    """List the initiators, sorted by name. Raises ControlError."""
    targets: dict[str, set[str]] = defaultdict(set)
    for target_name, target in config.targets.items():
        for name in named_initiators([target]):
            targets[name].add(target_name)
    sessions: dict[str, list[SessionReport]] = defaultdict(list)
    for session in status["sessions"] if status else ():
        sessions[session["initiator"]].append(session)
        targets[session["initiator"]].add(session["target"])
    denied = {login["initiator"]: login for login in denied_logins(config)} if status else {}
    aliases = status.get("aliases", {}) if status else {}
    short = short_names({*targets, *denied}, aliases)

    def describe(name: str) -> InitiatorInfo:
        login = denied.get(name)
        offline: Literal["disconnected", "denied"] = "denied" if login else "disconnected"
        return {
            "name": name,
            "short_name": short[name],
            "alias": aliases.get(name),
            "os": operating_system(name),
            "state": None if status is None else "connected" if sessions[name] else offline,
            "targets": sorted(targets[name]),
            "addresses": sorted(set(map(address_of, sessions[name]))),
            "sessions": len(sessions[name]) if status else None,
            "denied": None if login is None else _denied_login(login),
        }

    return [describe(name) for name in sorted(short)]


def _denied_login(login: Json) -> DeniedLoginInfo:
    return {
        "address": login["address"],
        "target": login["target"],
        "reason": login["reason"],
        "time": login["time"],
    }


# Disks


def disk_users(config: Config, sessions: Iterable[SessionReport]) -> dict[str, set[str]]:
    """Return the initiators of these sessions by the disks that `config` gives them."""
    targets, users = ConfiguredTargets(config), defaultdict(set)
    for one in sessions:
        luns = targets.luns_for(one["target"], one["initiator"], address_of(one)) or {}
        for disk in luns.values():
            users[disk].add(one["initiator"])
    return dict(users)


def list_disks(config: Config, file: Path, status: StatusReport | None) -> list[DiskInfo]:
    """List the disks in config order. Blocking. Raises StateError."""
    mappings: dict[str, list[MappingInfo]] = defaultdict(list)
    for name, target in config.targets.items():
        for lun, disk in target.all_luns:
            shown = display_name(name, target.alias)
            mappings[disk].append({"target": name, "target_display_name": shown, "lun": lun})
    served = {disk["name"]: disk for disk in status["disks"]} if status else {}
    identities, snapshot_files = _identities(config), cache(_snapshot_files)
    users = disk_users(config, status["sessions"]) if status else {}
    disks = []
    for name, disk_config in config.disks.items():
        info = _configured_disk(name, disk_config, identities.get(name), mappings[name])
        image = image_path(disk_config.path, base_dir_of(file))
        if image is None:
            info["format"] = split(without_filters(disk_config.path))[0]
        elif os.path.realpath(image).startswith("/dev/") and not os.path.isfile(image):
            info["format"] = "device"
        else:
            image = Path(os.path.realpath(image))  # snapshots are next to the link's target
            candidates = snapshot_files(image.parent).get(image.stem, [])
            _add_image(info, disk_config, image, candidates, is_new=name not in identities)
        if name in served:
            _add_status(info, served[name])
        info["connected"] = name in users
        disks.append(info)
    return disks


def _identities(config: Config) -> dict[str, Identity]:
    """Return the identities of the disks that have been served, without generating any."""
    state = DryRunStore(config.server.state_dir)
    known = seeds_of(state)
    return identities_of({name: one for name, one in config.disks.items() if name in known}, state)


def _configured_disk(
    name: str, disk: DiskConfig, identity: Identity | None, luns: list[MappingInfo]
) -> DiskInfo:
    return {
        "name": name,
        "path": disk.path,
        "description": disk.description,
        "format": disk.image_format.name.lower(),
        "provisioning": None,
        "parent": None if disk.differencing_of is None else str(disk.differencing_of),
        "size_bytes": disk.size_bytes,
        "allocated_bytes": None,
        "block_size": disk.block_size,
        "read_only": disk.read_only,
        "serial": disk.serial if identity is None else identity.serial,
        "wwn": identity.naa.hex().upper() if identity is not None and identity.naa else None,
        "luns": luns,
        "connected": False,
        "supports_snapshots": False,
        "snapshots": [],
        "problem": None,
    }


def _snapshot_files(directory: Path) -> dict[str, list[Path]]:
    """Group a directory's possible snapshot files by the stem of their image."""
    files: dict[str, list[Path]] = defaultdict(list)
    with suppress(OSError):
        for name in os.listdir(directory):
            if "@" in name:
                files[name.rpartition("@")[0]].append(directory / name)
    return files


def _add_image(
    info: DiskInfo, disk: DiskConfig, image: Path, candidates: list[Path], *, is_new: bool
) -> None:
    """Fill in what the image file and its snapshots show."""
    info["supports_snapshots"] = True
    try:
        snapshots = list_snapshots(image, entries=candidates)
        info["snapshots"] = [
            {
                "id": str(uuid5(_SNAPSHOT_IDS, f"{info['name']}@{one.name} {one.taken_s:.3f}")),
                "name": one.name,
                "taken": iso_time(one.taken_s),
                "file_bytes": one.file_bytes,
                "complete": one.is_intact,
            }
            for one in snapshots
        ]
        stat = image.stat()
        allocated_bytes = space_used(image, stat)
        snapshot_bytes = sum(one["file_bytes"] for one in info["snapshots"])
        info["allocated_bytes"] = allocated_bytes + snapshot_bytes
        if disk.image_format is ImageFormat.RAW:
            info["size_bytes"] = stat.st_size
            info["provisioning"] = "fixed" if allocated_bytes >= stat.st_size else "dynamic"
        else:
            info["size_bytes"], info["provisioning"] = _read_header(image, disk.image_format)
        if info["provisioning"] == "differencing" and info["parent"] is None:
            parent = parent_of(snapshots[0].path if snapshots else image, disk.image_format)
            info["parent"] = None if parent is None else os.path.abspath(parent)
    except FileNotFoundError:
        if is_new and (disk.size_bytes or disk.differencing_of):  # the server will create it
            info["provisioning"] = "differencing" if disk.differencing_of else disk.kind
        else:
            info["problem"] = f"{image}: no such file"
    except OSError as error:
        info["problem"] = f"{image}: {reason(error)}"
    except StorageError as error:
        info["problem"] = str(error)


def _read_header(image: Path, image_format: ImageFormat) -> tuple[int, str]:
    """Return the virtual size and the provisioning of a VHD or VHDX image."""
    with unlocked(image) as file:
        if image_format is ImageFormat.VHD:
            footer = read_origin(file.read_blocking, file.size_bytes, file.name).footer
            return footer.current_size, DiskType(footer.disk_type).name.lower()
        header = read_headers(file).current
        metadata = read_metadata(file, read_regions(file, header).metadata)
    kind = "fixed" if metadata.leave_block_allocated else "dynamic"
    return metadata.disk_bytes, "differencing" if metadata.has_parent else kind


def _add_status(info: DiskInfo, report: DiskReport) -> None:
    """Override what the files show with what the running server reports."""
    info["problem"] = report["problem"]
    info["size_bytes"] = report["size_bytes"] or info["size_bytes"]
    if report.get("allocated_bytes") is not None:
        info["allocated_bytes"] = report["allocated_bytes"]
