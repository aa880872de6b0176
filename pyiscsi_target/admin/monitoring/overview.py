"""A summary of the served targets, as text cells for the table that `serve` prints."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from ...config.model import Config, DiskConfig, InitiatorRule, TargetConfig
from ...config.values import Endpoint, format_size
from ...server.local_addresses import enabled_portals
from ...util.long_lists import abbreviated

NOBODY = "none"
_MAX_RULES = 20  # rendering thousands of rows would stall the server for minutes


@dataclass(frozen=True, slots=True)
class TargetRow:
    """One target: its LUNs, allowed initiators and login requirements."""

    name: str
    luns: tuple[str, ...]
    allowed: tuple[str, ...]
    requirements: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Overview:
    """All targets, their portals, and URLs for local clients."""

    targets: tuple[TargetRow, ...]
    portals: tuple[str, ...]
    urls: tuple[str, ...]


def overview_of(
    config: Config,
    sizes_bytes: Mapping[str, int],
    portals: Sequence[Endpoint],
    *,
    not_ready: Collection[str] = (),
) -> Overview:
    """Summarize a config, given the sizes of the open disks and the bound portals."""
    rows = (
        TargetRow(
            name=name,
            luns=tuple(_luns(target.luns, config.disks, sizes_bytes, not_ready)),
            allowed=tuple(_allowed(target)),
            requirements=tuple(_requirements(target)),
        )
        for name, target in config.targets.items()
    )
    urls = _urls(config, str(enabled_portals(config.server, portals)[0]))
    return Overview(tuple(rows), tuple(map(str, portals)), tuple(urls))


def _urls(config: Config, portal: str) -> Iterable[str]:
    """Yield a URL for each LUN, in the format of libiscsi and QEMU."""
    host, _, port = portal.rpartition(":")
    host = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(host, host)
    for name, target in config.targets.items():
        if target.enabled:
            for lun in sorted(target.luns):
                yield f"iscsi://{host}:{port}/{name}/{lun}"


def _luns(
    luns: Mapping[int, str],
    disks: Mapping[str, DiskConfig],
    sizes_bytes: Mapping[str, int],
    not_ready: Collection[str],
) -> Iterable[str]:
    for lun, disk in sorted(luns.items()):
        size_bytes = sizes_bytes.get(disk, disks[disk].size_bytes)
        size = "unknown size" if size_bytes is None else format_size(size_bytes)
        read_only = ", read-only" if disks[disk].read_only else ""
        if disks[disk].cdrom:
            size, read_only = size if size_bytes else "no disc", ", DVD drive"
        volatile = ", volatile" if disks[disk].is_volatile else ""
        state = ", NOT READY (see the log)" if disk in not_ready else ""
        yield f"{lun}: {disk}, {size}{read_only}{volatile}{state}"


def _allowed(target: TargetConfig) -> Iterable[str]:
    rules = target.initiators
    yield from abbreviated(map(_rule, rules), _MAX_RULES, "and {:,} more")
    if not rules:
        yield NOBODY


def _rule(rule: InitiatorRule) -> str:
    own = []
    if rule.luns is not None:
        luns = ", ".join(f"{lun}: {disk}" for lun, disk in sorted(rule.luns.items()))
        own.append(luns or "no LUNs")
    if rule.chap:
        own.append("own CHAP secret")
    return f"{rule} ({'; '.join(own)})" if own else str(rule)


def _requirements(target: TargetConfig) -> Iterable[str]:
    if not target.enabled:
        yield "DISABLED"
    if target.mutual_chap:
        yield "mutual CHAP"
    elif target.chap:
        yield "CHAP"
    for name, digest in (("header", target.header_digest), ("data", target.data_digest)):
        if digest == "required":
            yield f"{name} digest"
