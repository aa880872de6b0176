"""The service that the Debian package installs, and the paths that it must never be given."""

import errno
import glob
import os
import shlex
import sys
from pathlib import Path

NAME = "pyiscsi-target"  # of the unit, the user and the group
CONFIG = Path("/var/lib", NAME, "config.toml")
STATE_DIR = CONFIG.with_suffix(".state")
PROGRAM = Path("/usr/lib", NAME, "bin", NAME)
UNIT = Path(f"/usr/lib/systemd/system/{NAME}.service")
OWN_UNIT = Path("/etc/systemd/system", UNIT.name)  # an administrator's, which replaces `UNIT`
START = f"sudo systemctl start {NAME}"

_SYSTEM = "bin boot dev efi etc lib lib32 lib64 libx32 opt proc run sbin snap sys usr var"
_HOMES = ("home", "root")  # read-only because of ProtectHome
DEDICATED = "keep disks and backups in a dedicated directory, such as /srv/iscsi"


def is_installed() -> bool:
    """Return whether the package's unit serves `CONFIG`. Blocking."""
    return os.path.isfile(UNIT) and not os.path.isfile(OWN_UNIT)


def serves(config: Path) -> bool:
    """Return whether this is the config of the package's service. Blocking."""
    return is_installed() and os.path.realpath(config) == os.path.realpath(CONFIG)


def account() -> tuple[int, int] | None:
    """Return the service's user and group IDs, if it has an account."""
    if sys.platform == "win32" or not os.path.exists(UNIT):
        return None
    import pwd

    try:
        return pwd.getpwnam(NAME)[2:4]
    except KeyError:
        return None


def is_current_user() -> bool:
    return sys.platform != "win32" and (ids := account()) is not None and ids[0] == os.geteuid()


def why_unfit(path: Path, *, writes: bool) -> str | None:
    """Describe a resolved path if the service must not be given access to it."""
    if path.is_relative_to(CONFIG.parent):
        return None
    if path == path.parent or path.parts[1] in _SYSTEM.split():
        return "a system directory"
    return "a home directory" if writes and path.parts[1] in _HOMES else None


def grant_command(path: Path, rights: str) -> str:
    """Return the command that gives only the service `rights`, such as "rw"."""
    return shlex.join(["sudo", "setfacl", "-m", f"u:{NAME}:{rights}", str(path)])


def snapshots_of(image: Path) -> list[Path]:
    """Return the files that the service must own together with an image. Blocking."""
    files = image.parent.glob(f"{glob.escape(image.stem)}@*{glob.escape(image.suffix)}")
    return sorted(one for one in files if one.is_file() and not one.is_symlink())


def advice(file: Path, number: int) -> str:
    """Return what to append to the service's own EACCES or EROFS error. Blocking."""
    file = Path(os.path.realpath(file))
    path = next(one for one in (file, *file.parents) if os.access(one, os.F_OK))
    if path.is_block_device():  # without a persistent name, to which a udev rule could refer
        return f"; to give the service access until the next boot, run: {grant_command(path, 'rw')}"
    is_unreadable = not os.access(path, os.X_OK if path.is_dir() else os.R_OK)
    if what := why_unfit(file, writes=number == errno.EROFS or not is_unreadable):
        return f"; the service cannot use {what}: {DEDICATED}"
    if number == errno.EROFS:
        return ""
    if not path.is_dir():
        command = shlex.join(["sudo", "chown", NAME, *map(str, (path, *snapshots_of(path)))])
    else:
        command = grant_command(path, "x" if is_unreadable else "rwx")
    return f"; to give the service access, run: {command}"
