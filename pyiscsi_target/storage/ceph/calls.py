"""The ctypes bindings for librados and librbd.

The libraries are loaded when the first Ceph disk is opened. All calls block, except the
asynchronous ones in `operations`. They return a negative errno on failure, which `check` raises.
"""

import ctypes
import logging
import os
from collections.abc import Mapping
from ctypes import (
    c_char_p,
    c_int,
    c_int64,
    c_size_t,
    c_ssize_t,
    c_uint8,
    c_uint32,
    c_uint64,
    c_void_p,
)
from functools import cache
from typing import Any

from ...log import log_event
from ..base import StorageError, StorageFault
from ..file.errors import open_error

# The result and argument types of each function. Without them, ctypes would truncate handles to 32
# bits. All of these functions exist in Ceph 16.2.0. The oldest tested release is 16.2.15.
CALLS: Mapping[str, tuple[Any, list[Any]]] = {
    "rados_create": (c_int, [c_void_p, c_char_p]),
    "rados_conf_read_file": (c_int, [c_void_p, c_char_p]),
    "rados_conf_set": (c_int, [c_void_p, c_char_p, c_char_p]),
    "rados_connect": (c_int, [c_void_p]),
    "rados_shutdown": (None, [c_void_p]),
    "rados_getaddrs": (c_int, [c_void_p, c_void_p]),
    "rados_buffer_free": (None, [c_void_p]),
    "rados_mon_command": (
        c_int,
        [c_void_p, c_void_p, c_size_t, c_char_p, c_size_t, *4 * (c_void_p,)],
    ),
    "rados_ioctx_create": (c_int, [c_void_p, c_char_p, c_void_p]),
    "rados_ioctx_destroy": (None, [c_void_p]),
    "rados_ioctx_set_namespace": (None, [c_void_p, c_char_p]),
    "rados_read": (c_int, [c_void_p, c_char_p, c_void_p, c_size_t, c_uint64]),
    "rbd_create4": (c_int, [c_void_p, c_char_p, c_uint64, c_void_p]),
    "rbd_remove": (c_int, [c_void_p, c_char_p]),
    "rbd_image_options_create": (None, [c_void_p]),
    "rbd_image_options_set_string": (c_int, [c_void_p, c_int, c_char_p]),
    "rbd_image_options_destroy": (None, [c_void_p]),
    "rbd_open": (c_int, [c_void_p, c_char_p, c_void_p, c_char_p]),
    "rbd_open_read_only": (c_int, [c_void_p, c_char_p, c_void_p, c_char_p]),
    "rbd_close": (c_int, [c_void_p]),
    "rbd_get_size": (c_int, [c_void_p, c_void_p]),
    "rbd_get_data_pool_id": (c_int64, [c_void_p]),
    "rbd_get_name": (c_int, [c_void_p, c_char_p, c_void_p]),
    "rbd_get_id": (c_int, [c_void_p, c_char_p, c_size_t]),
    "rbd_resize": (c_int, [c_void_p, c_uint64]),
    "rbd_lock_acquire": (c_int, [c_void_p, c_int]),
    "rbd_get_features": (c_int, [c_void_p, c_void_p]),
    "rbd_update_watch": (c_int, [c_void_p, c_void_p, c_void_p, c_void_p]),
    "rbd_update_unwatch": (c_int, [c_void_p, c_uint64]),
    "rbd_aio_create_completion": (c_int, [c_void_p, c_void_p, c_void_p]),
    "rbd_aio_get_return_value": (c_ssize_t, [c_void_p]),
    "rbd_aio_release": (None, [c_void_p]),
    "rbd_aio_read": (c_int, [c_void_p, c_uint64, c_size_t, c_void_p, c_void_p]),
    "rbd_aio_write": (c_int, [c_void_p, c_uint64, c_size_t, c_void_p, c_void_p]),
    "rbd_aio_write_zeroes": (
        c_int,
        [c_void_p, c_uint64, c_size_t, c_void_p, c_int, c_int],
    ),
    "rados_ioctx_get_cluster": (c_void_p, [c_void_p]),
    "rados_create_write_op": (c_void_p, []),
    "rados_release_write_op": (None, [c_void_p]),
    "rados_write_op_create": (None, [c_void_p, c_int, c_char_p]),
    "rados_write_op_omap_cmp2": (
        None,
        [c_void_p, c_char_p, c_uint8, c_char_p, c_size_t, c_size_t, c_void_p],
    ),
    "rados_write_op_omap_set2": (
        None,
        [c_void_p, c_void_p, c_void_p, c_void_p, c_void_p, c_size_t],
    ),
    "rados_write_op_operate": (c_int, [c_void_p, c_void_p, c_char_p, c_void_p, c_int]),
    "rados_create_read_op": (c_void_p, []),
    "rados_release_read_op": (None, [c_void_p]),
    "rados_read_op_omap_get_vals_by_keys2": (
        None,
        [c_void_p, c_void_p, c_size_t, c_void_p, c_void_p, c_void_p],
    ),
    "rados_read_op_operate": (c_int, [c_void_p, c_void_p, c_char_p, c_int]),
    "rados_omap_get_next2": (c_int, [c_void_p, c_void_p, c_void_p, c_void_p, c_void_p]),
    "rados_omap_get_end": (None, [c_void_p]),
    "rados_watch3": (
        c_int,
        [c_void_p, c_char_p, c_void_p, c_void_p, c_void_p, c_uint32, c_void_p],
    ),
    "rados_unwatch2": (c_int, [c_void_p, c_uint64]),
    "rados_watch_flush": (c_int, [c_void_p]),
    "rados_notify_ack": (c_int, [c_void_p, c_char_p, c_uint64, c_uint64, c_char_p, c_int]),
    "rados_notify2": (
        c_int,
        [c_void_p, c_char_p, c_char_p, c_int, c_uint64, c_void_p, c_void_p],
    ),
    "rados_blocklist_add": (c_int, [c_void_p, c_char_p, c_uint32]),
    "rados_wait_for_latest_osdmap": (c_int, [c_void_p]),
    "rbd_watchers_list": (c_int, [c_void_p, c_void_p, c_void_p]),
    "rbd_watchers_list_cleanup": (None, [c_void_p, c_size_t]),
    "rbd_list_lockers": (c_ssize_t, [c_void_p] * 10),
    "rbd_mirror_image_get_info": (c_int, [c_void_p, c_void_p, c_size_t]),
    "rbd_mirror_image_get_info_cleanup": (None, [c_void_p]),
    "rbd_config_image_list": (c_int, [c_void_p, c_void_p, c_void_p]),
    "rbd_config_image_list_cleanup": (None, [c_void_p, c_int]),
    "rbd_set_image_notification": (c_int, [c_void_p, c_int, c_int]),
    "rbd_poll_io_events": (c_int, [c_void_p, c_void_p, c_int]),
    "rbd_diff_iterate2": (
        c_int,
        [c_void_p, c_char_p, c_uint64, c_uint64, c_uint8, c_uint8, c_void_p, c_void_p],
    ),
}
SINCE_16_2_7 = "rados_set_pool_full_try"

_log = logging.getLogger(__name__)


@cache
def libraries() -> tuple[Any, Any]:
    """Load librados and librbd. Raises StorageError if they are missing or too old."""
    try:
        found: tuple[Any, Any] = ctypes.CDLL("librados.so.2"), ctypes.CDLL("librbd.so.1")
    except OSError as error:
        message = (
            f"disks in Ceph need librbd, which is not installed ({error}); install the package"
            " librbd1 (Debian, Ubuntu, Red Hat)"
        )
        raise StorageError(StorageFault.MISSING, message) from error
    for name, (result, arguments) in CALLS.items():
        function = getattr(found[name.startswith("rbd_")], name, None)
        if function is None:
            message = "disks in Ceph: librbd is too old; install 16.2.7 or newer"
            raise StorageError(StorageFault.INVALID, message)
        function.restype, function.argtypes = result, arguments
    full_try = getattr(found[0], SINCE_16_2_7, None)
    if full_try is None:
        hint = "install 16.2.7 or newer, or I/O will hang when the cluster is full"
        log_event(_log, logging.WARNING, "old_librbd", hint=hint)
        found[0].rados_set_pool_full_try = lambda pool: None
    else:
        full_try.restype, full_try.argtypes = None, [c_void_p]
    return found


def check(result: int, name: str) -> int:
    """Return the result of a call, or raise StorageError for `name` if it failed."""
    if result < 0:
        raise open_error(OSError(-result, os.strerror(-result)), name)
    return result
