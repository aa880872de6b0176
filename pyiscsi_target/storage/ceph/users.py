"""Finds the other users of an image: watchers, lock holders and mirroring peers.

All calls block, and raise StorageError.
"""

import errno
from collections.abc import Sequence
from ctypes import (
    Structure,
    byref,
    c_bool,
    c_char_p,
    c_int,
    c_int64,
    c_size_t,
    c_uint64,
    c_void_p,
    create_string_buffer,
    sizeof,
)
from dataclasses import dataclass
from typing import ClassVar

from .calls import check, libraries

_TEXT_BYTES = 4096  # initial buffer size
# RBD_MIRROR_IMAGE_DISABLED. Every other state counts as mirrored, including that of a mirror that
# is being created.
_NOT_MIRRORED = 2


class _Watcher(Structure):
    _fields_: ClassVar = [("address", c_char_p), ("id", c_int64), ("cookie", c_uint64)]


class _MirrorInfo(Structure):
    _fields_: ClassVar = [("global_id", c_void_p), ("state", c_int), ("is_primary", c_bool)]


@dataclass(frozen=True, slots=True)
class Locker:
    """A client that holds the image lock named `lock`."""

    client: str
    lock: str
    address: str

    @property
    def is_manual(self) -> bool:
        """Whether the lock was created by `rbd lock add`. Ceph never breaks such a lock."""
        return not self.lock.startswith("auto ")


def watchers(image: c_void_p, name: str) -> list[str]:
    """Return the addresses of all clients that have the image open for writing."""
    found, count = (_Watcher * 1)(), c_size_t(1)
    while (result := libraries()[1].rbd_watchers_list(image, found, byref(count))) == -errno.ERANGE:
        found = (_Watcher * count.value)()
    check(result, name)
    addresses = [watcher.address.decode() for watcher in found[: count.value]]
    libraries()[1].rbd_watchers_list_cleanup(found, count)
    return addresses


def lockers(image: c_void_p, name: str) -> list[Locker]:
    """Return the holders of the image's lock, which several clients can share."""
    # The buffer sizes for the lock's tag, and for the lists of clients, locks and addresses.
    lengths = [c_size_t(_TEXT_BYTES) for _ in range(4)]
    while True:
        texts = [create_string_buffer(length.value) for length in lengths]
        parts = [part for pair in zip(texts, map(byref, lengths), strict=True) for part in pair]
        count = libraries()[1].rbd_list_lockers(image, byref(c_int()), *parts)
        if count != -errno.ERANGE:
            break
    check(count, name)
    return [
        Locker(*fields)
        for fields in zip(*(_texts(text.raw, count) for text in texts[1:]), strict=True)
    ]


def _texts(raw: bytes, count: int) -> Sequence[str]:
    return [text.decode(errors="replace") for text in raw.split(b"\0")[:count]]


def is_primary(image: c_void_p, name: str) -> bool | None:
    """Return True for a primary image, False for a mirror, and None if it is not mirrored."""
    info = _MirrorInfo()
    result = libraries()[1].rbd_mirror_image_get_info(image, byref(info), sizeof(info))
    if result in (-errno.ENOENT, -errno.EOPNOTSUPP):
        return None
    check(result, name)
    found = None if info.state == _NOT_MIRRORED else info.is_primary
    libraries()[1].rbd_mirror_image_get_info_cleanup(byref(info))
    return found
