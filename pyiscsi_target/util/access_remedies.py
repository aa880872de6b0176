"""The commands with which an administrator gives a service access that it cannot be granted.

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
from .debian_service import (
    DEDICATED,
    NAME,
    UNIT,
    account,
    is_general_purpose,
    is_home,
    snapshots_of,
    why_unfit,
)
from .mount_table import MountEntry, fstab, mount_at, why_unmounted
from .privileges.file_calls import has_own_access

_SSHFS = "fuse.sshfs"
# fuseblk is exFAT or NTFS with a FUSE driver.
_WITHOUT_OWNERS = ("cifs", "exfat", "fuseblk", "msdos", "ntfs", "smb3", "vboxsf", "vfat", _SSHFS)
_NFS = ("nfs", "nfs4")
_ONLY_READ = (".crt", ".iso", ".key", ".pem")
_COPIES = Path("/srv/iscsi")
_GRANT = "to give the service access"


def has_owners(path: Path) -> bool:
    """Return False if the mount options decide the owner and the mode of all files there."""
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
    return f"the former user {user}" if name is None else f'user "{name}"'


def to_allow(path: Path, rights: str) -> str:
    """Return the remedy that gives the package's service `rights`, such as "rw", to a path."""
    if remedy := _of_file_system(path) or _to_avoid(path):
        return remedy
    status = path.stat()
    if user_name(status.st_uid) == NAME:  # no ACL entry applies to the owner
        return _remedy([["chmod", f"u+{rights}", str(path)]], [])
    if user_name(status.st_uid) is None and "w" in rights:
        return to_take_over([path], [path], NAME)
    effects = []
    if rights == "x":
        effects.append(f"lets it open any file in {path} that all users may read")
    elif "w" in rights and path.is_dir() and not status.st_mode & stat.S_ISVTX:
        effects.append("lets it replace the other files there")
    if posix_acl.is_supported(path):
        commands = [["setfacl", "-m", f"u:{NAME}:{rights}", str(path)]]
        if shutil.which("setfacl", path=os.defpath) is None:
            commands.insert(0, ["apt-get", "install", "acl"])
    else:
        commands = [["chgrp", NAME, str(path)], ["chmod", f"g={rights}", str(path)]]
        if status.st_gid != 0 and (group := group_name(status.st_gid)) not in (None, NAME):
            effects.append(f'takes it from group "{group}"')
    return _remedy(commands, effects)


def to_own(image: Path) -> str:
    """Return the remedy that makes the package's service the owner of an image."""
    return _of_file_system(image) or to_take_over([image, *snapshots_of(image)], [], NAME)


def to_reach(path: Path, blocked: Path, *, writes: bool) -> str:
    """Return the remedy for a path below a directory that the package's service cannot enter."""
    if writes or not is_home(blocked) or not os.path.isfile(path):
        return to_allow(blocked, "x")
    copy = _COPIES / path.name
    while os.path.lexists(copy):
        copy = copy.with_stem(f"{copy.stem}-copy")
    command = ["install", "-D", "-m", "640", "-g", NAME, str(path), str(copy)]
    return (
        f"access to {blocked} would expose the other files there, so specify {copy} instead,"
        f" after you run: {_joined([command])}"
    )


def to_move(images: Sequence[Path]) -> str:
    """Return the remedy for images in a directory to which the package's service cannot write."""
    files = [*dict.fromkeys(file for image in images for file in (image, *snapshots_of(image)))]
    directory = _COPIES
    if any(os.path.lexists(directory / file.name) for file in files):
        # An image finds its snapshots by name, so it cannot be renamed.
        directory /= images[0].stem
        while os.path.lexists(directory):
            directory = directory.with_name(f"{directory.name}-moved")
    commands = [["mv", "-n", *map(str, files), f"{directory}/"]]
    if not os.path.isdir(directory):
        commands.insert(0, ["mkdir", "-p", str(directory)])
    moved = " and ".join(str(directory / image.name) for image in images)
    return f"specify {moved} instead, after you run: {_joined(commands)}"


def to_take_over(denied: Sequence[Path], directories: Collection[Path], user: str) -> str:
    """Return one remedy that gives `user` all of the `denied` files and directories.

    It includes everything else of their owners in `directories`, except for the files of root.
    Only a process of `user` may pass `directories` of root, which get its group.
    """
    for path in denied:
        if remedy := _of_file_system(path) or _to_avoid(path):
            return remedy
    directories = [directory for directory in directories if not is_general_purpose(directory)]
    commands = []
    owners = {path: path.lstat().st_uid for path in denied}
    for owner in sorted({*owners.values()}):
        paths = [path for path in denied if owners[path] == owner]
        trees = [one for one in directories if owner != 0 and _has_files_of(owner, one)]
        if trees:
            # Unlike a list of names, --from cannot be turned against root's files with links.
            trees += [path for path in paths if not any(map(path.is_relative_to, trees))]
            commands.append(["chown", "-R", f"--from={owner}", user, *map(str, trees)])
        else:
            commands.append(["chown", "-h", user, *map(str, paths)])
    groups = {path.lstat().st_gid for path in denied} - {0}
    if shared := [one for one in directories if _was_granted_to(groups, one)]:
        assert sys.platform != "win32"  # for mypy
        commands.append(["chgrp", "-h", str(os.getegid()), *map(str, shared)])
    losers = [describe_user(owner) for owner in sorted({*owners.values()} - {0})]
    return _remedy(commands, [f"takes the files from {' and '.join(losers)}"] if losers else [])


def _to_avoid(directory: Path) -> str | None:
    """Return what to use instead of a directory that must not be opened to the service."""
    if not is_general_purpose(directory):
        return None
    why = f"access to {directory} would expose the other files there"
    if is_home(directory):
        return f"{why}, so use a dedicated directory, such as {_COPIES}"
    return f"{why}, so use a directory in it that belongs to the service's user"


def _was_granted_to(groups: Collection[int], directory: Path) -> bool:
    """Return whether a directory of root has the group and the sticky bit of a former service."""
    with suppress(OSError):
        status = directory.stat()
        is_sticky = bool(status.st_mode & stat.S_ISVTX)
        return is_sticky and status.st_uid == 0 and status.st_gid in groups
    return False


def _has_files_of(owner: int, directory: Path) -> bool:
    with suppress(OSError):
        if directory.stat().st_uid == owner:
            return True
        return any(entry.lstat().st_uid == owner for entry in directory.iterdir())
    return False


def _remedy(commands: Iterable[Sequence[str]], effects: Sequence[str]) -> str:
    also = f", which {' and '.join(effects)}" if effects else ""
    return f"{_GRANT}{also}, run: {_joined(commands)}"


def _joined(commands: Iterable[Sequence[str]]) -> str:
    return " && ".join(shlex.join(["sudo", *command]) for command in commands)


# File systems on which root cannot simply change a file


def why_mount_is_private(path: Path, user: int) -> str | None:
    """Describe a FUSE mount that denies a user all access, whatever the permissions of a file."""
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
    assert sys.platform != "win32"  # for mypy
    mount = mount_at(path)
    user, group = account() or (os.geteuid(), os.getegid())
    if why := why_mount_is_private(path, user):
        return why
    if mount is None:
        return None
    if mount.fs_type in _NFS:
        return f"on the file server, give user ID {user} access to it"
    if mount.fs_type == _SSHFS and "default_permissions" not in mount.fs_options.split(","):
        return "on the SSH server, give the account of this mount access to it"
    if mount.fs_type in _WITHOUT_OWNERS:
        return _to_remount(mount, f"uid={user},gid={group}")
    return None


def _to_remount(mount: MountEntry, options: str) -> str:
    """These file systems ignore the options of `mount -o remount`, so they must be unmounted."""
    text = f"all files in {mount.point} have the owner that its mount options specify"
    command = ["mount", "-o", options]
    if any(entry.point == Path(mount.point) for entry in fstab()):
        text += f", so add {options} to its line in /etc/fstab"
    elif mount.source.startswith("/dev/"):
        text += f", so always mount it with {options}"
        command += [*_driver_options(mount), mount.source]
    else:  # a share, whose credentials are unknown
        return f"{text}, so mount it again with {options}"
    owner = os.stat(mount.point).st_uid
    effects = [f"takes the drive from {describe_user(owner)}"] if owner != 0 else []
    return f"{text}; {_remedy([['umount', mount.point], [*command, mount.point]], effects)}"


def _driver_options(mount: MountEntry) -> list[str]:
    """Select the driver that is in use. `mount` finds that of NTFS, but not exFAT's FUSE driver."""
    if mount.fs_type != "fuseblk":
        return ["-t", mount.fs_type]
    with suppress(OSError), open(mount.source, "rb") as device:
        if device.read(11).endswith(b"EXFAT   "):
            return ["-t", "exfat-fuse"]
    return []


# The service's own errors


def advice(file: Path, number: int) -> str:
    """Return what to append to an EACCES or EROFS error of the package's service."""
    for link in (file, *file.absolute().parents):
        if os.path.islink(link) and link.lstat().st_uid == os.geteuid():
            return f"; the service has created the link {link}, so check whether it is compromised"
    file = Path(os.path.realpath(file))
    path = next(one for one in (file, *file.parents) if has_own_access(one, os.F_OK))
    if path != file and (why := why_unmounted(file)):
        return f"; {why}"
    if path.is_block_device():  # without a persistent name, to which a udev rule could refer
        command = _joined([["setfacl", "-m", f"u:{NAME}:rw", str(path)]])
        return f"; {_GRANT} until the next boot, run: {command}"
    is_unreadable = not has_own_access(path, os.X_OK if path.is_dir() else os.R_OK)
    what = why_unfit(file, writes=True)
    is_only_read = what is not None or file.suffix.lower() in _ONLY_READ
    if what is not None and (number == errno.EROFS or not is_unreadable):
        return f"; the service cannot write to {what}: {DEDICATED}"
    if number == errno.EROFS:
        return _to_unprotect(path)
    if path.is_dir() and is_unreadable and path != file and user_name(path.stat().st_uid):
        return f"; {to_reach(file, path, writes=file.suffix.lower() not in _ONLY_READ)}"
    if path.is_dir():
        return f"; {to_allow(path, 'rwx' if what is None else 'rx')}"
    if user_name(path.stat().st_uid) != NAME and not is_only_read:
        return f"; {to_own(path)}"
    return f"; {to_allow(path, 'r')}" if is_unreadable else ""  # it may be deliberately read-only


def _to_unprotect(path: Path) -> str:
    """A generated unit may have replaced the package's, and lists the writable directories."""
    if unit_files.last(unit_files.settings_of(UNIT.name), "ProtectSystem") != "strict":
        return ""
    return (
        f"; the unit in /etc permits only the directories that it lists, so add {path} to"
        " ReadWritePaths= there, or delete that unit, and restart the service"
    )
