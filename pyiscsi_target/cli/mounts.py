"""Finds the file systems of a config, and how systemd orders them and the service at boot.

The service starts before iscsid, so that an initiator on the same machine starts later and stops
earlier. By default, iscsid starts before all network mounts. A service that waits for one of them
would close a cycle, which systemd breaks by dropping the mount or the service. So such a mount
needs a drop-in that replaces its default dependencies.
"""

import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ..admin.hosting import requirements
from ..config.messages import Message
from ..config.model import Config
from ..linux import debian_service, unit_files
from ..linux.mount_table import FstabEntry, fstab, mount_table

ISCSID = "iscsid.service"

_DEVICES = ("/dev/", "LABEL=", "UUID=", "PARTLABEL=", "PARTUUID=")
# The default dependencies of a network mount, except remote-fs-pre.target, which waits for iscsid.
# The NFS client, which that target also waits for, is listed directly.
_EARLY_START = (
    "DefaultDependencies=no",
    "Wants=network-online.target",
    "After=network.target network-online.target nfs-client.target",
    "Conflicts=umount.target",
    "Before=umount.target",
)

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
    source: str
    options: list[str]
    needs_network: bool

    @property
    def waits_for_iscsid(self) -> bool:
        """Whether systemd mounts this file system only after iscsid has started. Blocking."""
        defaults = unit_files.last(unit_files.settings_of(self.unit), "DefaultDependencies")
        return self.needs_network and defaults not in ("no", "false", "off", "0")

    @property
    def may_need_iscsid(self) -> bool:
        """Whether the mount is on a network block device, which may be another target's disk."""
        return self.needs_network and self.source.startswith(_DEVICES)

    def drop_in_command(self, *lines: str) -> str:
        """Return the command that lets this mount precede iscsid, and adds `lines` to its unit."""
        if self.needs_network:
            lines = (*_EARLY_START, *lines)
        file = unit_files.DIRECTORIES[0] / f"{self.unit}.d" / f"{debian_service.NAME}.conf"
        printf = shlex.join(["printf", r"%s\n", "[Unit]", *lines])
        install = shlex.join(["sudo", "install", "-D", "-m", "644", "/dev/stdin", str(file)])
        return f"{printf} | {install} && sudo systemctl daemon-reload"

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
    mounted = [
        FstabEntry(entry.source, Path(entry.point), entry.fs_type, entry.options.split(","))
        for entry in mount_table()
    ]
    for source, point, kind, options in (*mounted, *fstab()):
        network = "_netdev" in options or kind.removeprefix("fuse.") in _NETWORK
        if point in found and found[point].needs_network:
            network = True
        if point != Path("/"):
            found[point] = Mount(point, source, options, network)
    return list(found.values())


def mount_of(path: Path, known: list[Mount]) -> Mount | None:
    """Return the mount that holds `path`, or None for the root file system."""
    real = path.resolve()
    around = [mount for mount in known if real.is_relative_to(mount.point)]
    return max(around, key=lambda mount: len(mount.point.parts), default=None)


def mounts_of_images(config: Config, base_dir: Path, known: list[Mount]) -> list[Mount]:
    """Return the mounts that hold the images of a config, their parents and its ISO files."""
    directories = requirements.image_directories(config, base_dir)
    directories |= requirements.parent_directories(config)
    used = [mount_of(directory, known) for directory in directories]
    return [mount for mount in known if mount in used]


def boot_order_warnings(config: Config, file: Path) -> Iterator[Message]:
    """Warn of mounts with images that may not be mounted before the service starts. Blocking."""
    service = debian_service.service_of(file)
    if service is None:
        return
    settings = unit_files.settings_of(service.unit)
    for mount in mounts_of_images(config, file.parent, mounts()):
        if _is_ordered(mount, service.unit, settings):
            if not mount.waits_for_iscsid or ISCSID not in settings.get("Before", ()):
                continue
            problem = f"iscsid and {mount.point} form an ordering cycle with the service"
        elif mount.needs_network or "nofail" in mount.options:
            problem = f"the service may start before {mount.point} is mounted"
        else:
            continue
        if mount.may_need_iscsid:
            remedy = (
                f"run `sudo systemctl edit --full {service.unit}`, remove {ISCSID} from Before=,"
                f" and add {mount.unit} to After="
            )
        else:
            remedy = f"to order them, run: {mount.drop_in_command(f'Before={service.unit}')}"
        yield ("disks",), f"at boot, {problem}; {remedy}"


def _is_ordered(mount: Mount, service: str, settings: unit_files.Settings) -> bool:
    """Return whether `mount` is ordered before `service`, by either of their units or by fstab."""
    required = map(Path, settings.get("RequiresMountsFor", ()))
    return (
        mount.unit in settings.get("After", ())
        or any(path.is_relative_to(mount.point) for path in required)
        or service in unit_files.settings_of(mount.unit).get("Before", ())
        or f"x-systemd.before={service}" in mount.options
    )
