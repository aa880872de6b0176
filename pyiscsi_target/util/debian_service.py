"""The systemd services that run the server, above all the Debian package's.

A service can change its config and the owner of that file, but not its unit. So only the unit
decides which account serves a config.
"""

import glob
import os
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from . import unit_files

NAME = "pyiscsi-target"  # of the unit, the user and the group
CONFIG = Path("/var/lib", NAME, "config.toml")
STATE_DIR = CONFIG.with_suffix(".state")
PROGRAM = Path("/usr/lib", NAME, "bin", NAME)
UNIT = Path(f"/usr/lib/systemd/system/{NAME}.service")
START = f"sudo systemctl start {NAME}"

_SYSTEM = "bin boot dev efi etc lib lib32 lib64 libx32 opt proc run sbin snap sys usr var"
_HOMES = ("home", "root")  # read-only because of ProtectHome
_COMMON = (Path("/media"), Path("/mnt"), Path("/srv"))  # for the drives and data of all programs
DEDICATED = "keep disks and backups in a dedicated directory, such as /srv/iscsi"
_MAX_LINKS = 40  # as in Linux


@dataclass(frozen=True, slots=True)
class Service:
    """A unit that runs `serve` as a user other than root."""

    unit: str
    config: Path
    user: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    """All of its groups, including those that the unit adds."""
    home: Path
    is_packaged: bool
    """Whether it has the user, the program and the config of the package, even if it is in /etc."""


def services() -> list[Service]:
    """Return the package's service and those in /etc/systemd/system. Blocking."""
    if sys.platform != "linux":
        return []
    units = dict.fromkeys((UNIT.name, *unit_files.local_services()))
    return [service for service in map(_read_service, units) if service is not None]


def service_of(config: Path) -> Service | None:
    """Return the service that serves a config, unless root or no unit does. Blocking."""
    names = _names_of(config, follows_any_link=True)
    for service in services():
        # With a planted link, a service could claim another server's config.
        if names & _names_of(service.config, follows_any_link=False):
            return service
    return None


def _names_of(file: Path, *, follows_any_link: bool) -> set[Path]:
    """Return the absolute paths of a file and of each link on the way to its target."""
    names = {Path(os.path.abspath(file))}
    with suppress(OSError):  # it is missing, or not a link
        for _ in range(_MAX_LINKS):
            file = Path(os.path.realpath(file.parent), file.name)
            names.add(file)
            if not follows_any_link and file.lstat().st_uid != 0:
                break
            file = file.parent / os.readlink(file)
    return names


def _read_service(unit: str) -> Service | None:
    assert sys.platform != "win32"  # for mypy
    import grp
    import pwd

    def group_id(name: str) -> int:
        return int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid

    settings = unit_files.settings_of(unit)
    command, user = _serve_command(settings), unit_files.last(settings, "User")
    if command is None or user is None:
        return None
    try:
        entry = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
        gid = group_id(unit_files.last(settings, "Group") or str(entry.pw_gid))
        added = [group_id(name) for name in settings.get("SupplementaryGroups", ())]
    except KeyError:  # systemd cannot start it either
        return None
    if entry.pw_uid == 0:
        return None
    program, config = command
    has_program = os.path.realpath(program) == os.path.realpath(PROGRAM) and os.path.isfile(UNIT)
    return Service(
        unit=unit,
        config=config,
        user=entry.pw_name,
        uid=entry.pw_uid,
        gid=gid,
        groups=tuple(dict.fromkeys((*os.getgrouplist(entry.pw_name, gid), *added))),
        home=Path(entry.pw_dir),
        is_packaged=has_program and (unit, entry.pw_name, config) == (UNIT.name, NAME, CONFIG),
    )


def _serve_command(settings: unit_files.Settings) -> tuple[Path, Path] | None:
    """Return the program and the config, if the unit runs this server."""
    words = settings.get("ExecStart", [])
    if "serve" not in words:
        return None
    position = words.index("serve")
    programs = [Path(word.lstrip("@-:")) for word in words[:position]]
    programs = [one for one in programs if one.name.replace("_", "-") == NAME]
    if not programs:
        return None
    arguments = words[position + 1 :]
    configs = [word for word in arguments if word.endswith(".toml")]
    configs += [word for word in arguments[:1] if not word.startswith("-")]
    directory = (unit_files.last(settings, "WorkingDirectory") or "/").removeprefix("-")
    return programs[0], Path(directory, configs[0] if configs else CONFIG.name)


def packaged() -> Service | None:
    """Return the package's service, unless a different one has replaced it. Blocking."""
    service = _read_service(UNIT.name) if sys.platform == "linux" else None
    return service if service is not None and service.is_packaged else None


def is_installed() -> bool:
    """Return whether the package's service serves `CONFIG`. Blocking."""
    return packaged() is not None


def serves(config: Path) -> bool:
    """Return whether this is the config of the package's service. Blocking."""
    service = service_of(config)
    return service is not None and service.is_packaged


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
    """Describe a resolved path if the service may be given at most a file to read there."""
    if path.is_relative_to(CONFIG.parent):
        return None
    if path == path.parent or path.parts[1] in _SYSTEM.split():
        return "a system directory"
    return "a user's home directory" if writes and is_home(path) else None


def is_home(path: Path) -> bool:
    return any(path.is_relative_to(Path("/", name)) for name in _HOMES)


def is_whole_home(path: Path) -> bool:
    """Return whether a path is /home, or the home directory of a user."""
    return path in (Path("/root"), Path("/home")) or path.parent == Path("/home")


def is_general_purpose(directory: Path) -> bool:
    """Return whether a directory, such as /root or /mnt, must never be opened to the service."""
    return is_whole_home(directory) or directory in _COMMON


def snapshots_of(image: Path) -> list[Path]:
    """Return the files that the service must own together with an image. Blocking."""
    files = image.parent.glob(f"{glob.escape(image.stem)}@*{glob.escape(image.suffix)}")
    return sorted(one for one in files if one.is_file() and not one.is_symlink())
