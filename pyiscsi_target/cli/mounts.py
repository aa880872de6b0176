"""Finds the file system that holds a path, as systemd will mount it at boot."""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

FSTAB, MOUNTED = Path("/etc/fstab"), Path("/proc/self/mountinfo")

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
    for point, kind, options in (*mounted(), *_in_fstab()):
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
    for line in _lines(FSTAB):
        fields = line.split()
        if len(fields) >= 4 and not fields[0].startswith("#") and fields[1].startswith("/"):
            yield _path(fields[1]), fields[2], fields[3]


def mounted() -> Iterator[tuple[Path, str, str]]:
    """Yield the mount point, type and options of each mounted file system."""
    for line in _lines(MOUNTED):
        place, _, source = line.partition(" - ")
        yield _path(place.split()[4]), source.split()[0], place.split()[5]


def _lines(file: Path) -> list[str]:
    try:
        return file.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:  # the file does not exist on macOS, for example
        return []


def _path(text: str) -> Path:
    r"""Decode a mount point. Both files escape a space as `\040`."""
    return Path(re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), text))
