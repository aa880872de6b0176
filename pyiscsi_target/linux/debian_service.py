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

NAME = "pyiscsi-target"  # the name of the unit, the user and the group
CONFIG = Path("/var/lib", NAME, "config.toml")
STATE_DIR = CONFIG.with_suffix(".state")
PROGRAM = Path("/usr/lib", NAME, "bin", NAME)
UNIT = Path(f"/usr/lib/systemd/system/{NAME}.service")
START = f"sudo systemctl start {NAME}"

_SYSTEM = "bin boot dev efi etc lib lib32 lib64 libx32 opt proc run sbin snap sys usr var"
_HOMES = (Path("/home"), Path("/root"))  # read-only for the service, because of ProtectHome=
# These directories hold the drives and data of all programs.
_COMMON = (Path("/media"), Path("/mnt"), Path("/srv"))
DEDICATED = "keep disks and backups in a dedicated directory, such as /srv/iscsi"
_MAX_LINKS = 40  # as in Linux
_EXECUTABLE_PREFIXES = "@-:"  # see "Command lines" in systemd.service(5)


@dataclass(frozen=True, slots=True)
class Service:
    """A unit that runs `serve` as a user other than root."""

    unit: str
    config: Path
    user: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    """The IDs of all groups of the service, including those that the unit adds."""
    is_packaged: bool
    """Whether the unit uses the package's user, program and config, even if its file is in /etc."""


def services() -> list[Service]:
    """Return the package's service and those in /etc/systemd/system. Blocking."""
    if sys.platform != "linux":
        return []
    units = [UNIT.name, *unit_files.local_services()]
    found = []
    for unit in dict.fromkeys(units):  # the package's unit may also have a copy in /etc
        service = _read_service(unit)
        if service is not None:
            found.append(service)
    return found


def service_of(config: Path) -> Service | None:
    """Return the service that serves this config as a user other than root, or None. Blocking."""
    names = _names_of(config, follows_any_link=True)
    for service in services():
        # Follow only root's links from the service's config. With a planted link, a service could
        # otherwise claim another server's config.
        served_names = _names_of(service.config, follows_any_link=False)
        if names & served_names:
            return service
    return None


def _names_of(file: Path, *, follows_any_link: bool) -> set[Path]:
    """Return the absolute paths of a file and of each link on the way to its target.

    Without `follows_any_link`, only root's links are followed.
    """
    names = {Path(os.path.abspath(file))}
    with suppress(OSError):  # the file is missing, or is not a link
        for _ in range(_MAX_LINKS):
            directory = Path(os.path.realpath(file.parent))
            file = directory / file.name
            names.add(file)
            if not follows_any_link and file.lstat().st_uid != 0:
                break
            file = file.parent / os.readlink(file)
    return names


# Reading a unit


def _read_service(unit: str) -> Service | None:
    """Return a unit's service, or None unless it runs this server as an existing non-root user."""
    assert sys.platform != "win32"  # for mypy
    import pwd

    settings = unit_files.settings_of(unit)
    command = _serve_command(settings)
    user = unit_files.last(settings, "User")
    if command is None or user is None:
        return None
    try:
        entry = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
        group = unit_files.last(settings, "Group") or str(entry.pw_gid)
        gid = _group_id(group)
        added_groups = [_group_id(name) for name in settings.get("SupplementaryGroups", ())]
    except KeyError:
        # The user or group does not exist, so systemd cannot start the unit either.
        return None
    if entry.pw_uid == 0:
        return None

    groups = [*os.getgrouplist(entry.pw_name, gid), *added_groups]
    program, config = command
    return Service(
        unit=unit,
        config=config,
        user=entry.pw_name,
        uid=entry.pw_uid,
        gid=gid,
        groups=tuple(dict.fromkeys(groups)),
        is_packaged=_is_packaged(unit, entry.pw_name, program, config),
    )


def _group_id(group: str) -> int:
    """Look up a group's name or number. Raises KeyError."""
    assert sys.platform != "win32"  # for mypy
    import grp

    if group.isdecimal():
        return int(group)
    return grp.getgrnam(group).gr_gid


def _is_packaged(unit: str, user: str, program: Path, config: Path) -> bool:
    if unit != UNIT.name or user != NAME or config != CONFIG:
        return False
    if os.path.realpath(program) != os.path.realpath(PROGRAM):
        return False
    return os.path.isfile(UNIT)


def _serve_command(settings: unit_files.Settings) -> tuple[Path, Path] | None:
    """Return the program and the config, if the unit runs this server."""
    words = settings.get("ExecStart", [])
    if "serve" not in words:
        return None
    position = words.index("serve")
    program = _own_program(words[:position])
    if program is None:
        return None
    config = _config_argument(words[position + 1 :])
    directory = unit_files.last(settings, "WorkingDirectory") or "/"
    directory = directory.removeprefix("-")  # a leading "-" allows a missing directory
    return program, Path(directory, config)


def _own_program(words: list[str]) -> Path | None:
    """Return the word that names this program, or its module after `python -m`."""
    for word in words:
        program = Path(word.lstrip(_EXECUTABLE_PREFIXES))
        if program.name.replace("_", "-") == NAME:
            return program
    return None


def _config_argument(arguments: list[str]) -> str:
    """Return the config that `serve` uses with these arguments."""
    for word in arguments:
        if word.endswith(".toml"):
            return word
    if arguments and not arguments[0].startswith("-"):
        return arguments[0]
    return CONFIG.name


# The package's service


def packaged() -> Service | None:
    """Return the package's service, unless a different one has replaced it. Blocking."""
    if sys.platform != "linux":
        return None
    service = _read_service(UNIT.name)
    if service is None or not service.is_packaged:
        return None
    return service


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
        entry = pwd.getpwnam(NAME)
    except KeyError:
        return None
    return entry.pw_uid, entry.pw_gid


def is_current_user() -> bool:
    """Return whether this process runs as the package's user."""
    if sys.platform == "win32":
        return False
    ids = account()
    if ids is None:
        return False
    user, _ = ids
    return user == os.geteuid()


# Paths to which the service may be given access


def why_unfit(path: Path, *, writes: bool) -> str | None:
    """Return why the service must not get access to a resolved path, or None if it may.

    The reason is a phrase such as "a system directory". Even in such a directory, the service may
    still be given a single file to read.
    """
    if path.is_relative_to(CONFIG.parent):
        return None
    if _is_system(path):
        return "a system directory"
    if writes and is_home(path):
        return "a user's home directory"
    return None


def _is_system(path: Path) -> bool:
    if path == path.parent:  # the root directory
        return True
    top_level = path.parts[1]
    return top_level in _SYSTEM.split()


def is_home(path: Path) -> bool:
    """Return whether a path is in /home or /root."""
    return any(path.is_relative_to(home) for home in _HOMES)


def is_whole_home(path: Path) -> bool:
    """Return whether a path is /home, or the home directory of a user."""
    return path in _HOMES or path.parent == Path("/home")


def is_general_purpose(directory: Path) -> bool:
    """Return whether a directory, such as /root or /mnt, must never be opened to the service."""
    return is_whole_home(directory) or directory in _COMMON


def snapshots_of(image: Path) -> list[Path]:
    """Return the files that are named like snapshots of an image. Blocking."""
    pattern = f"{glob.escape(image.stem)}@*{glob.escape(image.suffix)}"
    matches = sorted(image.parent.glob(pattern))
    return list(filter(_is_regular, matches))


def files_of(image: Path) -> list[Path]:
    """Return an image and the files that must change their owner or move with it. Blocking."""
    snapshots = snapshots_of(image)
    names = [f"{image.name}.journal"]
    for snapshot in snapshots:
        names += [f".{snapshot.name}.json", f"{snapshot.name}.deleting", f"{snapshot.name}.journal"]
    sidecars = [image.with_name(name) for name in names]
    return [image, *snapshots, *filter(_is_regular, sidecars)]


def _is_regular(file: Path) -> bool:
    return os.path.isfile(file) and not os.path.islink(file)
