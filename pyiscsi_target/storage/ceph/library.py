"""The Ceph client that all disks in a cluster share, and its pools.

All calls block.
"""

import ctypes
import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import byref, c_char_p, c_size_t, c_void_p
from pathlib import Path
from threading import Lock
from typing import ClassVar

from ..base import StorageError, StorageFault
from .calls import check, libraries
from .pool_space import PoolSpace

CONNECT_TIMEOUT_S = 5  # without it, an unreachable monitor would block for minutes
_DATA_POOL = 10  # the `rbd_create4` option that selects a separate data pool


class Cluster:
    """A connection to a cluster. Fencing this client blocklists its address."""

    def __init__(self, conf: Path | None, user: str) -> None:
        """Connect, using the ceph.conf at `conf` or Ceph's default. Raises StorageError."""
        self._rados, _ = libraries()
        self.space = PoolSpace(self._ask_for_space)
        self._handle = c_void_p()
        name = f"Ceph cluster of {conf or 'ceph.conf'}, user {user}"
        check(self._rados.rados_create(byref(self._handle), user.encode()), name)
        try:
            path = None if conf is None else os.fsencode(conf)
            read = self._rados.rados_conf_read_file(self._handle, path)
            check(read, f"the configuration of the Ceph cluster, {conf or 'ceph.conf'}")
            settings = {
                # Without the cache, every acknowledged write is durable and visible to other
                # clients. Pool and image settings can override this; see `cache.py`.
                "rbd_cache": "false",
                "rbd_cache_writethrough_until_flush": "true",
                "rbd_persistent_cache_mode": "disabled",
                # Remove the limits on requests in flight. With a limit, one hung OSD would stall
                # the disks on all other OSDs too. The data in flight is already bounded by the
                # server's memory budget for commands.
                "objecter_inflight_ops": "0",
                "objecter_inflight_op_bytes": "0",
                # With zero-copy, a write through an image's cache would never complete.
                "rbd_disable_zero_copy_writes": "true",
                "client_mount_timeout": str(CONNECT_TIMEOUT_S),
            }
            for key, value in settings.items():
                self._rados.rados_conf_set(self._handle, key.encode(), value.encode())
            connected = self._rados.rados_connect(self._handle)
            if connected == -errno.ENOENT:
                message = (
                    f"{name}: found no key; copy ceph.client.{user}.keyring into /etc/ceph, so that"
                    " the user that runs the server can read it"
                )
                raise StorageError(StorageFault.MISSING, message)
            if connected == -errno.EIO:
                message = (
                    f"{name}: this librbd cannot read the key. New clusters create aes256k keys,"
                    " which need librbd 19.2.6, 20.2.4 or newer. Upgrade librbd, or run"
                    f" `ceph auth rotate client.{user} --key-type=aes` on the cluster and copy"
                    " the key again"
                )
                raise StorageError(StorageFault.MISSING, message)
            check(connected, name)
        except BaseException:
            self.close()
            raise

    @property
    def address(self) -> str:
        """The address of this client in the cluster."""
        found = c_char_p()
        check(self._rados.rados_getaddrs(self._handle, byref(found)), "address of this client")
        try:
            return (found.value or b"").decode()
        finally:
            self._rados.rados_buffer_free(found)

    def pool(self, name: str, namespace: str = "") -> Pool:
        """Open a pool or namespace. Raises StorageError."""
        handle = c_void_p()
        opened = self._rados.rados_ioctx_create(self._handle, name.encode(), byref(handle))
        if opened == -errno.ENOENT:
            raise StorageError(StorageFault.MISSING, f"the Ceph cluster has no pool {name}")
        check(opened, f"pool {name}")
        self._rados.rados_ioctx_set_namespace(handle, namespace.encode())
        # Make writes to a full cluster fail instead of hang, and let UNMAP still free space.
        self._rados.rados_set_pool_full_try(handle)
        return Pool(handle)

    def _ask_for_space(self) -> bytes:
        command = (c_char_p * 1)(b'{"prefix": "df", "detail": "detail", "format": "json"}')
        answer, length = c_void_p(), c_size_t()
        result = self._rados.rados_mon_command(
            self._handle, command, 1, None, 0, byref(answer), byref(length), None, None
        )
        try:
            check(result, "free space of the Ceph cluster")
            return ctypes.string_at(answer, length.value)
        finally:
            if answer:
                self._rados.rados_buffer_free(answer)

    def close(self) -> None:
        """Disconnect. Idempotent."""
        handle, self._handle = self._handle, c_void_p()
        if handle:
            self._rados.rados_shutdown(handle)


class Pool:
    """A pool of a cluster, or a namespace in it."""

    def __init__(self, handle: c_void_p) -> None:
        self.handle = handle
        self._users = 0
        self._lock = Lock()  # never held across a blocking call

    @contextmanager
    def used(self) -> Iterator[c_void_p]:
        """Yield the handle and keep it valid during the block, even if `close` is called.

        Raises StorageError if the pool is closed.
        """
        with self._lock:
            if not self.handle:
                raise StorageError(StorageFault.GONE, "this server has closed the Ceph pool")
            self._users += 1
            handle = self.handle
        try:
            yield handle
        finally:
            with self._lock:
                self._users -= 1
                is_last = not self._users and not self.handle
            if is_last:
                libraries()[0].rados_ioctx_destroy(handle)

    def create_image(self, name: str, size_bytes: int, data_pool: str | None) -> None:
        """Create an image, optionally with its data in a separate `data_pool`."""
        _, rbd = libraries()
        options = c_void_p()
        rbd.rbd_image_options_create(byref(options))
        try:
            if data_pool is not None:
                rbd.rbd_image_options_set_string(options, _DATA_POOL, data_pool.encode())
            created = rbd.rbd_create4(self.handle, name.encode(), size_bytes, options)
            check(created, f"image {name}")
        finally:
            rbd.rbd_image_options_destroy(options)

    def remove_image(self, name: str) -> None:
        check(libraries()[1].rbd_remove(self.handle, name.encode()), f"image {name}")

    def read_object(self, name: str, length: int) -> bytes:
        """Read up to `length` bytes from the start of an object. Raises StorageError."""
        rados, _ = libraries()
        content = ctypes.create_string_buffer(length)
        found = rados.rados_read(self.handle, name.encode(), content, length, 0)
        return content.raw[: check(found, f"object {name}")]

    def close(self) -> None:
        """Close the pool once it is no longer in use. Idempotent."""
        with self._lock:
            handle, self.handle = self.handle, c_void_p()
            is_last = handle and not self._users
        if is_last:
            libraries()[0].rados_ioctx_destroy(handle)


class SharedCluster:
    """A reference-counted client that all disks in a cluster share.

    Sharing matters because each client has about 15 threads. `on_lost` is called with the reason
    when another client may have taken over the disks. It can be called more than once, on any
    thread.
    """

    cluster: Cluster
    on_lost: Callable[[str], None] = staticmethod(lambda reason: None)

    _clients: ClassVar[dict[tuple[Path | None, str], SharedCluster]] = {}
    _lock: ClassVar[Lock] = Lock()  # never held across a blocking call

    def __init__(self, key: tuple[Path | None, str]) -> None:
        self._key = key
        self._users = 0
        self._connecting = Lock()
        self._is_connected = False
        self._error: StorageError | None = None

    @classmethod
    def open(cls, conf: Path | None, user: str) -> SharedCluster:
        """Return the existing client, or connect. Raises StorageError.

        Concurrent callers share the outcome, so that they do not each wait in turn for an
        unreachable cluster.
        """
        with cls._lock:
            client = cls._clients.setdefault((conf, user), cls((conf, user)))
            client._users += 1
        try:
            client._connect()
        except StorageError:
            client.close()
            raise
        return client

    def _connect(self) -> None:
        with self._connecting:
            if not self._is_connected and self._error is None:
                try:
                    self.cluster = Cluster(*self._key)
                    self._is_connected = True
                except StorageError as error:
                    self._error = error
                    with self._lock:
                        self._forget()  # the next caller tries again
            if self._error is not None:
                raise StorageError(self._error.fault, str(self._error))

    def _forget(self) -> None:
        if self._clients.get(self._key) is self:
            del self._clients[self._key]

    def close(self) -> None:
        """Disconnect when the last disk is closed."""
        with self._lock:
            self._users -= 1
            is_last = not self._users
            if is_last:
                self._forget()
        if is_last and self._is_connected:
            self.cluster.close()
