"""The commands that give a service access to a path where this program cannot grant it itself.

| file system           | remedy                                                  |
| --------------------- | ------------------------------------------------------- |
| with ACLs             | `setfacl`, which takes nothing from anyone              |
| without ACLs (ZFS)    | `chgrp` and `chmod`                                     |
| without owners (FAT)  | the mount option `uid=`                                 |
| private FUSE (sshfs)  | the mount option `allow_other`                          |
| NFS                   | none, because only the file server can be sure to do it |

A remedy states who loses or gains more than was asked for, and ends with its command. None opens
a directory such as /root or /mnt. All functions block.
"""

import errno
import os
import shlex
import shutil
import stat
import sys
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from . import posix_acl, unit_files
from .accounts import has_own_access
from .debian_service import (
    DEDICATED,
    NAME,
    UNIT,
    account,
    files_of,
    is_general_purpose,
    is_home,
    why_unfit,
)
from .mount_table import MountEntry, fstab, mount_at, why_unmounted

_SSHFS = "fuse.sshfs"
# File systems on which the mount options set the owner of all files. fuseblk is exFAT or NTFS with
# a FUSE driver.
_WITHOUT_OWNERS = ("cifs", "exfat", "fuseblk", "msdos", "ntfs", "smb3", "vboxsf", "vfat", _SSHFS)
_NFS = ("nfs", "nfs4")
_ONLY_READ = (".crt", ".iso", ".key", ".pem")
_COPIES = Path("/srv/iscsi")
_GRANT = "to give the service access"
_EXFAT_NAME = b"EXFAT   "  # FileSystemName in the boot sector
_EXFAT_NAME_OFFSET = 3


def has_owners(path: Path) -> bool:
    """Return False if the path's file system takes all owners and modes from mount options."""
    mount = mount_at(path)
    return mount is None or mount.fs_type not in _WITHOUT_OWNERS


def user_name(user: int) -> str | None:
    """Return the name of a user, or None if the account is gone, as after a reinstallation."""
    assert sys.platform != "win32"  # for mypy
    import pwd

    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return None


def group_name(group: int) -> str | None:
    assert sys.platform != "win32"  # for mypy
    import grp

    try:
        return grp.getgrgid(group).gr_name
    except KeyError:
        return None


def describe_user(user: int) -> str:
    name = user_name(user)
    if name is None:
        return f"the former user {user}"
    return f'user "{name}"'


def to_allow(path: Path, rights: str) -> str:
    """Return the remedy that gives the package's service `rights`, such as "rw", to a path."""
    if remedy := _special_case(path):
        return remedy
    status = path.stat()
    owner = user_name(status.st_uid)
    # No ACL entry applies to a file's owner, so the mode must change.
    if owner == NAME:
        chmod = ["chmod", f"u+{rights}", str(path)]
        return _remedy([chmod], effects=[])
    if owner is None and "w" in rights:
        return to_take_over([path], [path], NAME)

    effects = []
    is_sticky = bool(status.st_mode & stat.S_ISVTX)
    if rights == "x":
        effects.append(f"lets it open any file in {path} that all users may read")
    elif "w" in rights and path.is_dir() and not is_sticky:
        effects.append("lets it replace the other files there")

    commands = []
    if posix_acl.is_supported(path):
        if shutil.which("setfacl", path=os.defpath) is None:
            commands.append(["apt-get", "install", "acl"])
        commands.append(["setfacl", "-m", f"u:{NAME}:{rights}", str(path)])
    else:
        commands.append(["chgrp", NAME, str(path)])
        commands.append(["chmod", f"g={rights}", str(path)])
        group = group_name(status.st_gid)
        if status.st_gid != 0 and group not in (None, NAME):
            effects.append(f'takes it from group "{group}"')
    return _remedy(commands, effects)


def to_own(image: Path) -> str:
    """Return the remedy that makes the package's service the owner of an image."""
    if remedy := _of_file_system(image):
        return remedy
    return to_take_over(files_of(image), [], NAME)


def to_reach(path: Path, blocked: Path, *, writes: bool) -> str:
    """Return the remedy for a path below a directory that the package's service cannot enter."""
    can_use_copy = not writes and is_home(blocked) and os.path.isfile(path)
    if not can_use_copy:
        return to_allow(blocked, "x")
    copy = _COPIES / path.name
    while os.path.lexists(copy):
        copy = copy.with_stem(f"{copy.stem}-copy")
    install = ["install", "-D", "-m", "640", "-g", NAME, str(path), str(copy)]
    return (
        f"access to {blocked} would expose the other files there, so specify {copy} instead,"
        f" after you run: {_joined([install])}"
    )


def to_move(images: Sequence[Path]) -> str:
    """Return the remedy for images in a directory to which the package's service cannot write."""
    files: list[Path] = []
    for image in images:
        for file in files_of(image):
            if file not in files:
                files.append(file)

    directory = _COPIES
    has_namesake = any(os.path.lexists(directory / file.name) for file in files)
    # An image finds its snapshots by name, so a name conflict is solved with a subdirectory instead
    # of by renaming.
    if has_namesake:
        directory /= images[0].stem
        while os.path.lexists(directory):
            directory = directory.with_name(f"{directory.name}-moved")

    commands = []
    if not os.path.isdir(directory):
        commands.append(["mkdir", "-p", str(directory)])
    commands.append(["mv", "-n", *map(str, files), f"{directory}/"])
    moved = " and ".join(str(directory / image.name) for image in images)
    return f"specify {moved} instead, after you run: {_joined(commands)}"


def to_take_over(denied: Sequence[Path], directories: Collection[Path], user: str) -> str:
    """Return one remedy that gives `user` all of the `denied` files and directories.

    The remedy also covers the other files in `directories` that have the same owners, except
    root's. Pass a root-owned directory in `directories` only if this process runs as `user`,
    because the remedy may give that directory this process's group.
    """
    for path in denied:
        if remedy := _special_case(path):
            return remedy
    directories = [directory for directory in directories if not is_general_purpose(directory)]

    paths_by_owner: dict[int, list[Path]] = {}
    former_groups = set()
    for path in denied:
        status = path.lstat()
        paths_by_owner.setdefault(status.st_uid, []).append(path)
        if status.st_gid != 0:
            former_groups.add(status.st_gid)

    commands = []
    former_owners = []
    for owner, paths in sorted(paths_by_owner.items()):
        commands.append(_chown(paths, directories, owner, user))
        if owner != 0:
            former_owners.append(describe_user(owner))

    granted = [directory for directory in directories if _was_granted_to(former_groups, directory)]
    if granted:
        assert sys.platform != "win32"  # for mypy
        commands.append(["chgrp", "-h", str(os.getegid()), *map(str, granted)])

    effects = []
    if former_owners:
        effects.append(f"takes the files from {' and '.join(former_owners)}")
    return _remedy(commands, effects)


def _chown(paths: list[Path], directories: Collection[Path], owner: int, user: str) -> list[str]:
    """Return a `chown` that gives `user` the `paths`, and `owner`'s files in `directories`."""
    trees = []
    if owner != 0:
        trees = [directory for directory in directories if _has_files_of(owner, directory)]
    if not trees:
        return ["chown", "-h", user, *map(str, paths)]
    outside = [path for path in paths if not _is_in_any(path, trees)]
    # With --from, chown checks each file's owner, so a planted link cannot make it change root's
    # files, as it could with a list of names.
    return ["chown", "-R", f"--from={owner}", user, *map(str, trees + outside)]


def _is_in_any(path: Path, directories: Iterable[Path]) -> bool:
    return any(path.is_relative_to(directory) for directory in directories)


def _special_case(path: Path) -> str | None:
    """Return the remedy for a path whose permissions cannot or must not be changed."""
    if remedy := _of_file_system(path):
        return remedy
    if not is_general_purpose(path):
        return None
    why = f"access to {path} would expose the other files there"
    if is_home(path):
        return f"{why}, so use a dedicated directory, such as {_COPIES}"
    return f"{why}, so use a directory in it that belongs to the service's user"


def _was_granted_to(groups: Collection[int], directory: Path) -> bool:
    """Return whether a directory is root's and sticky, and its group is one of `groups`."""
    try:
        status = directory.stat()
    except OSError:
        return False
    is_sticky = bool(status.st_mode & stat.S_ISVTX)
    return is_sticky and status.st_uid == 0 and status.st_gid in groups


def _has_files_of(owner: int, directory: Path) -> bool:
    """Return whether a directory, or an entry directly in it, belongs to a user."""
    with suppress(OSError):
        if directory.stat().st_uid == owner:
            return True
        for entry in directory.iterdir():
            if entry.lstat().st_uid == owner:
                return True
    return False


def _remedy(commands: Iterable[Sequence[str]], effects: Sequence[str]) -> str:
    text = _GRANT
    if effects:
        text += f", which {' and '.join(effects)}"
    return f"{text}, run: {_joined(commands)}"


def _joined(commands: Iterable[Sequence[str]]) -> str:
    """Return one shell line that runs the commands as root."""
    lines = [shlex.join(["sudo", *command]) for command in commands]
    return " && ".join(lines)


# File systems on which root cannot simply change a file


def why_mount_is_private(path: Path, user: int) -> str | None:
    """Return why a FUSE mount denies `user` all access to the path, or None if it does not."""
    mount = mount_at(path)
    if mount is None or not mount.fs_type.startswith("fuse"):
        return None
    options = mount.fs_options.split(",")
    if "allow_other" in options or f"user_id={user}" in options:
        return None
    return (
        f"only the user who mounted {mount.point} can use it; mount it again with the option"
        " allow_other, which opens it to all local users"
    )


def _of_file_system(path: Path) -> str | None:
    """Return the remedy for a path whose mount or file server decides who has access."""
    assert sys.platform != "win32"  # for mypy
    mount = mount_at(path)
    if mount is None:
        return None
    user, group = account() or (os.geteuid(), os.getegid())
    if why := why_mount_is_private(path, user):
        return why
    if mount.fs_type in _NFS:
        return f"on the file server, give user ID {user} access to it"
    checks_modes = "default_permissions" in mount.fs_options.split(",")
    if mount.fs_type == _SSHFS and not checks_modes:
        return "on the SSH server, give the account of this mount access to it"
    if mount.fs_type in _WITHOUT_OWNERS:
        return _to_remount(mount, f"uid={user},gid={group}")
    return None


def _to_remount(mount: MountEntry, options: str) -> str:
    """Return the remedy that unmounts a file system and mounts it again with `options`.

    File systems without owners ignore the options of `mount -o remount`.
    """
    text = f"all files in {mount.point} have the owner that its mount options specify"
    is_in_fstab = any(entry.point == Path(mount.point) for entry in fstab())
    if is_in_fstab:
        text += f", so add {options} to its line in /etc/fstab"
        source = []
    elif mount.source.startswith("/dev/"):
        text += f", so always mount it with {options}"
        source = [*_driver_options(mount), mount.source]
    else:
        # A network share has unknown credentials, so no command can be given.
        return f"{text}, so mount it again with {options}"

    commands = [
        ["umount", mount.point],
        ["mount", "-o", options, *source, mount.point],
    ]
    effects = []
    owner = os.stat(mount.point).st_uid
    if owner != 0:
        effects.append(f"takes the drive from {describe_user(owner)}")
    return f"{text}; {_remedy(commands, effects)}"


def _driver_options(mount: MountEntry) -> list[str]:
    """Return the `mount` options that select the driver that this mount uses now.

    For FUSE, `mount` finds the NTFS driver by itself, but not the exFAT driver.
    """
    if mount.fs_type != "fuseblk":
        return ["-t", mount.fs_type]
    with suppress(OSError), open(mount.source, "rb") as device:
        start = device.read(_EXFAT_NAME_OFFSET + len(_EXFAT_NAME))
        if start.endswith(_EXFAT_NAME):
            return ["-t", "exfat-fuse"]
    return []


# Advice for errors that the running service gets


def advice(file: Path, number: int) -> str:
    """Return what to append to an EACCES or EROFS error of the package's service."""
    link = _own_link_in(file)
    if link is not None:
        return f"; the service has created the link {link}, so check whether it is compromised"
    remedy = _for_denied(Path(os.path.realpath(file)), number)
    if remedy is None:
        return ""
    return f"; {remedy}"


def _own_link_in(file: Path) -> Path | None:
    """Return a symbolic link in the file's path that this process's user owns, or None."""
    for path in (file, *file.absolute().parents):
        if os.path.islink(path) and path.lstat().st_uid == os.geteuid():
            return path
    return None


def _for_denied(file: Path, number: int) -> str | None:
    """Return the remedy for the error `number` on a resolved path, or None if there is none."""
    nearest = _nearest_visible(file)
    if nearest != file and (why := why_unmounted(file)):
        return why
    # A device without a persistent name cannot have a udev rule, so this access lasts only until a
    # reboot.
    if nearest.is_block_device():
        setfacl = ["setfacl", "-m", f"u:{NAME}:rw", str(nearest)]
        return f"{_GRANT} until the next boot, run: {_joined([setfacl])}"

    is_directory = nearest.is_dir()
    if is_directory:
        is_readable = has_own_access(nearest, os.X_OK)
    else:
        is_readable = has_own_access(nearest, os.R_OK)
    is_mounted_read_only = number == errno.EROFS
    unfit = why_unfit(file, writes=True)
    if unfit is not None and (is_mounted_read_only or is_readable):
        return f"the service cannot write to {unfit}: {DEDICATED}"
    if is_mounted_read_only:
        return _to_unprotect(nearest)

    owner = user_name(nearest.stat().st_uid)
    is_only_read = file.suffix.lower() in _ONLY_READ
    if is_directory:
        blocks_the_way = nearest != file and not is_readable
        if blocks_the_way and owner is not None:
            return to_reach(file, nearest, writes=not is_only_read)
        if unfit is not None:
            return to_allow(nearest, "rx")
        return to_allow(nearest, "rwx")
    if owner != NAME and unfit is None and not is_only_read:
        return to_own(nearest)
    if not is_readable:
        return to_allow(nearest, "r")
    return None  # the file may be read-only on purpose


def _nearest_visible(file: Path) -> Path:
    """Return `file` if this user can see it, or else its nearest ancestor that is visible."""
    path = file
    while path != path.parent and not has_own_access(path, os.F_OK):
        path = path.parent
    return path


def _to_unprotect(path: Path) -> str | None:
    """Return the remedy if the unit's ProtectSystem=strict makes `path` read-only, or None.

    This happens if the package's unit was replaced by a generated one, which makes only the
    directories that it lists writable.
    """
    settings = unit_files.settings_of(UNIT.name)
    if unit_files.last(settings, "ProtectSystem") != "strict":
        return None
    return (
        f"the unit in /etc permits only the directories that it lists, so add {path} to"
        " ReadWritePaths= there, or delete that unit, and restart the service"
    )
