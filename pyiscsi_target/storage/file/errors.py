"""Maps errno values to `StorageFault`."""

import errno

from ...util.files import OpenedExclusively
from ...util.os_errors import reason
from ..base import StorageError, StorageFault
from ..devices.refusals import why_refused

FAULTS: dict[int, StorageFault] = {
    errno.ENOSPC: StorageFault.OUT_OF_SPACE,
    errno.EDQUOT: StorageFault.OUT_OF_SPACE,
    errno.EFBIG: StorageFault.OUT_OF_SPACE,
    errno.EROFS: StorageFault.READ_ONLY,
    errno.EPERM: StorageFault.READ_ONLY,
    errno.EACCES: StorageFault.READ_ONLY,
    errno.ENODEV: StorageFault.GONE,
    errno.ENXIO: StorageFault.GONE,
    errno.ESTALE: StorageFault.GONE,
    errno.EBADF: StorageFault.GONE,
}
"""Errors of operations on an open image; every other errno is a fault of the medium."""

_UNREACHABLE = (
    "ESTALE", "ETIMEDOUT", "ENOTCONN", "ECONNREFUSED", "ECONNRESET", "ECONNABORTED", "EHOSTDOWN",
    "EHOSTUNREACH", "ENETDOWN", "ENETUNREACH",
)  # fmt: skip

OPEN_FAULTS: dict[int, StorageFault] = {
    # An unreachable network file system. Windows lacks some of these names.
    **{getattr(errno, name): StorageFault.MISSING for name in _UNREACHABLE if hasattr(errno, name)},
    errno.ENOENT: StorageFault.MISSING,
    errno.ENOTDIR: StorageFault.MISSING,
    errno.ENXIO: StorageFault.MISSING,
    errno.ENODEV: StorageFault.MISSING,
    errno.EBUSY: StorageFault.BUSY,
    errno.ETXTBSY: StorageFault.BUSY,
    errno.EROFS: StorageFault.READ_ONLY,
    errno.EACCES: StorageFault.READ_ONLY,
    errno.EPERM: StorageFault.READ_ONLY,
    errno.ENOSPC: StorageFault.OUT_OF_SPACE,
    errno.EDQUOT: StorageFault.OUT_OF_SPACE,
    errno.EIO: StorageFault.MEDIUM,
}
"""Errors of opening an image; every other errno means that the image is not valid."""

_OPENED_EXCLUSIVELY = (
    "in use by another process, such as Hyper-V or Microsoft's iSCSI Target Server, or mounted;"
    " shut down its virtual machine, remove it from that target (Remove-IscsiVirtualDisk keeps the"
    " file), or dismount it (Dismount-DiskImage)"
)


def storage_error(
    error: OSError, action: str, name: str, offset_bytes: int | None = None
) -> StorageError:
    """Return the `StorageError` for a failed `action`, such as "read", on the open image `name`."""
    fault = FAULTS.get(error.errno or 0, StorageFault.MEDIUM)
    where = "" if offset_bytes is None else f" at byte {offset_bytes}"
    failure = StorageError(fault, f"{action}{where}: {reason(error)}", offset_bytes, subject=name)
    # These errors mean that a network share has lost the file's handle.
    failure.is_permanent = error.errno in (errno.ESTALE, errno.EBADF)
    return failure


def open_error(error: OSError, name: str) -> StorageError:
    """Return the `StorageError` for an image that could not be opened or created."""
    if isinstance(error, OpenedExclusively):
        return StorageError(StorageFault.BUSY, _OPENED_EXCLUSIVELY, subject=name)
    fault = OPEN_FAULTS.get(error.errno or 0, StorageFault.INVALID)
    return StorageError(fault, why_refused(error) or reason(error), subject=name)
