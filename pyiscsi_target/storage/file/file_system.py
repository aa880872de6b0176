"""Identifies the file system of an open file, and what may be assumed about it."""

import ctypes
import sys
from functools import cache

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

# linux/magic.h. ext2 and ext3 have the same number as ext4.
EXT4, XFS, BTRFS, BCACHEFS = 0xEF53, 0x58465342, 0x9123683E, 0xCA451A4E
F2FS, ZFS, TMPFS, OVERLAY = 0xF2F52010, 0x2FC12FC1, 0x01021994, 0x794C7630
OCFS2, GFS2 = 0x7461636F, 0x01161970
NFS, CIFS, SMB2, SMB = 0x6969, 0xFF534D42, 0xFE534D42, 0x517B
FUSE, V9FS, CEPH, AFS, LUSTRE = 0x65735546, 0x01021997, 0x00C36400, 0x5346414F, 0x0BD00BD0

_REMOTE = frozenset({NFS, CIFS, SMB2, SMB, FUSE, V9FS, CEPH, AFS, LUSTRE})
# These account for cached writes in SEEK_DATA, or write them back first (NFS, SMB).
_RELIABLE_HOLES = frozenset(
    {EXT4, XFS, BTRFS, BCACHEFS, F2FS, ZFS, TMPFS, OVERLAY, OCFS2, GFS2, NFS, CIFS, SMB2}
)
_STATFS_BYTES = 512  # struct statfs has about 120, and begins with the type

# linux/fs.h: FS_IOC_GETFLAGS and FS_IOC_SETFLAGS of 64-bit Linux, and inode flags
_GET_FLAGS, SET_FLAGS = 0x80086601, 0x40086602
_JOURNAL_DATA, _EXTENTS, NO_COPY_ON_WRITE = 0x00004000, 0x00080000, 0x00800000


@cache
def c_library() -> ctypes.CDLL | None:
    """Return the C library, or None on Windows."""
    try:
        return ctypes.CDLL(None, use_errno=True)
    except (OSError, TypeError):
        return None


def file_system_type(fd: int) -> int:
    """Return the file system's number in linux/magic.h, or 0 if it is unknown."""
    function = getattr(c_library(), "fstatfs", None) if sys.platform == "linux" else None
    answer = ctypes.create_string_buffer(_STATFS_BYTES)
    if function is None or function(fd, answer):
        return 0
    return ctypes.c_ulong.from_buffer(answer).value & 0xFFFF_FFFF


def is_remote(fd: int) -> bool:
    """Return whether a server or a process provides the file system, so that any call may hang."""
    return file_system_type(fd) in _REMOTE


def is_copy_on_write(fd: int) -> bool:
    """Return whether an overwrite allocates new space, and so fails on a full file system.

    Images anchor nothing there, because a write must also overwrite their metadata.
    """
    return file_system_type(fd) in (BTRFS, BCACHEFS)


def reports_holes_reliably(fd: int) -> bool:
    """Return whether a range that SEEK_DATA skips is certain to read as zeroes.

    FUSE with a write-back cache passes the question to a daemon that has not seen the cached data
    yet. Only file systems that are known to be correct are trusted.
    """
    return file_system_type(fd) in _RELIABLE_HOLES


def inode_flags(fd: int) -> int:
    """Return the flags that lsattr shows, or 0 if the file system has none."""
    try:
        return int.from_bytes(fcntl.ioctl(fd, _GET_FLAGS, bytes(8))[:4], sys.byteorder)
    except (OSError, AttributeError):
        return 0


def has_plain_extents(fd: int) -> bool:
    """Return whether an ext4 file uses extents and no data journal, as O_DIRECT requires."""
    return inode_flags(fd) & (_EXTENTS | _JOURNAL_DATA) == _EXTENTS
