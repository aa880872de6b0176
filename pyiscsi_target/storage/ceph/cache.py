"""Detects librbd cache settings that could lose acknowledged writes.

The client disables the cache, but pool and image settings override that. With
`rbd_cache_writethrough_until_flush`, the cache is write-through until the first flush, so this
program never flushes an image.
"""

import errno
from collections.abc import Mapping
from ctypes import Structure, byref, c_char_p, c_int, c_void_p
from typing import ClassVar

from .calls import check, libraries

_OPTIONS = 128  # the initial size of the array that receives the options


class _Option(Structure):
    _fields_: ClassVar = [("name", c_char_p), ("value", c_char_p), ("source", c_int)]


def settings_of(image: c_void_p, name: str) -> dict[str, str]:
    """Return the effective librbd settings of an open image. Blocking. Raises StorageError."""
    _, rbd = libraries()
    options, count = (_Option * _OPTIONS)(), c_int(_OPTIONS)
    while (result := rbd.rbd_config_image_list(image, options, byref(count))) == -errno.ERANGE:
        options = (_Option * count.value)()
    check(result, name)
    found = {option.name.decode(): option.value.decode() for option in options[: count.value]}
    rbd.rbd_config_image_list_cleanup(options, count)
    return found


def harmful_setting(settings: Mapping[str, str]) -> tuple[str, str] | None:
    """Return a setting that enables write-back caching, with the value that disables it."""
    if (
        _is_true(settings.get("rbd_cache", ""))
        and not _is_true(settings.get("rbd_cache_writethrough_until_flush", "true"))
        and settings.get("rbd_cache_policy") != "writethrough"
    ):
        return "rbd_cache", "false"
    if settings.get("rbd_persistent_cache_mode", "disabled") != "disabled":
        return "rbd_persistent_cache_mode", "disabled"
    return None


def _is_true(value: str) -> bool:
    """Parse a boolean setting, which Ceph stores as it was typed."""
    return value.lower() in ("true", "1")
