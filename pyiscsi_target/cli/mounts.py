"""Finds the file system that holds a path, as systemd will mount it at boot."""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ..util.mount_table import mount_table, table_rows

FSTAB = Path("/etc/fstab")

# systemd mounts these types, and anything with `_netdev`, after the network (systemd.mount(5)).
# fmt: off
_NETWORK = frozenset((
    "afs", "ceph", "cifs", "davfs", "gfs", "gfs2", "glusterfs", "lustre", "ncp", "ncpfs", "nfs",
    "nfs4", "ocfs2", "orangefs", "pvfs2", "smb3", "smbfs", "sshfs",
))
# fmt: on


@dataclass(frozen=True, slots=True)
class Mount:
    """A file system and its mount point."""

    point: Path
    needs_network: bool

    @property
    def unit(self) -> str:
        """The name of the mount unit (systemd-escape(1), `--path`)."""
        escaped = "".join(map(_escape, str(self.point).strip("/")))
        if escaped.startswith("."):
            escaped = f"\\x2e{escaped[1:]}"
        return f"{escaped}.mount"


def _escape(character: str) -> str:
    if character == "/":
        return "-"
    if re.fullmatch(r"[A-Za-z0-9:_.]", character):
        return character
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(character))


def mounts() -> list[Mount]:
    """Return the file systems that are in fstab or currently mounted, except the root."""
    found: dict[Path, Mount] = {}
    mounted = [(Path(entry.point), entry.fs_type, entry.options) for entry in mount_table()]
    for point, kind, options in (*mounted, *_in_fstab()):
        network = "_netdev" in options.split(",") or kind.removeprefix("fuse.") in _NETWORK
        before = found.get(point)
        if point != Path("/"):
            found[point] = Mount(point, network or (before is not None and before.needs_network))
    return list(found.values())


def mount_of(path: Path, known: list[Mount]) -> Mount | None:
    """Return the mount that holds `path`, or None for the root file system."""
    real = path.resolve()
    around = [mount for mount in known if real.is_relative_to(mount.point)]
    return max(around, key=lambda mount: len(mount.point.parts), default=None)


def _in_fstab() -> Iterator[tuple[Path, str, str]]:
    for fields in table_rows(FSTAB):
        if len(fields) >= 4 and not fields[0].startswith("#") and fields[1].startswith("/"):
            yield Path(fields[1]), fields[2], fields[3]
