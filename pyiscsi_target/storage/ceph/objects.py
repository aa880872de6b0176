"""Shared RADOS objects: compare-and-swap on small values, watch/notify, and client fencing.

All calls block for as long as the cluster is unresponsive, and raise StorageError.
"""

import ctypes
import errno
import struct
from collections.abc import Callable, Mapping, Sequence
from ctypes import byref, c_char_p, c_int, c_size_t, c_uint64, c_void_p
from typing import Any

from ..base import StorageError, StorageFault
from .calls import check as check_result
from .calls import libraries
from .library import Pool

_OnNotify = ctypes.CFUNCTYPE(None, c_void_p, c_uint64, c_uint64, c_uint64, c_void_p, c_size_t)
_OnError = ctypes.CFUNCTYPE(None, c_void_p, c_uint64, c_int)

_EQUAL = 1  # LIBRADOS_CMPXATTR_OP_EQ
_WATCH_TIMEOUT_S = 30  # after this, the cluster drops a disconnected watcher
# How long a fenced client stays blocklisted. The expiry is checked against the monitors' clock, so
# a short period could end immediately.
FENCED_S = 365 * 24 * 3600

fenced: set[str] = set()
"""The addresses of the clients that this process has fenced. Their watches linger for a while."""


class Fenced(StorageError):
    """The cluster has blocklisted this client, because another one has replaced it."""


def check(result: int, name: str) -> int:
    """Like `calls.check`, but raise Fenced if the cluster has blocklisted this client."""
    if result == -errno.ESHUTDOWN:
        raise Fenced(StorageFault.GONE, f"{name}: the Ceph cluster has blocklisted this client")
    return check_result(result, name)


class SharedObject:
    """An object with key-value pairs (an omap). If it does not exist, all values are empty."""

    def __init__(self, pool: Pool, name: str) -> None:
        self._rados = libraries()[0]
        self._pool = pool
        self._name = name.encode()
        self.name = name

    def read(self, *keys: str) -> dict[str, bytes]:
        """Return the values of these keys, omitting missing ones."""
        operation = c_void_p(self._rados.rados_create_read_op())
        found, result = c_void_p(), c_int()
        names, lengths = _texts([key.encode() for key in keys])
        self._rados.rados_read_op_omap_get_vals_by_keys2(
            operation, names, len(keys), lengths, byref(found), byref(result)
        )
        try:
            with self._pool.used() as pool:
                done = self._rados.rados_read_op_operate(operation, pool, self._name, 0)
            if done == -errno.ENOENT:
                return {}
            check(done, self.name)
            check(result.value, self.name)
            return self._values(found)
        finally:
            if found:
                self._rados.rados_omap_get_end(found)
            self._rados.rados_release_read_op(operation)

    def _values(self, found: c_void_p) -> dict[str, bytes]:
        values: dict[str, bytes] = {}
        while True:
            key, value, key_length, length = c_void_p(), c_void_p(), c_size_t(), c_size_t()
            result = self._rados.rados_omap_get_next2(
                found, byref(key), byref(value), byref(key_length), byref(length)
            )
            check(result, self.name)
            if not key:
                return values
            name = ctypes.string_at(key, key_length.value).decode()
            values[name] = ctypes.string_at(value, length.value) if length.value else b""

    def change(self, values: Mapping[str, bytes], *, only_if: Mapping[str, bytes]) -> bool:
        """Atomically set `values` if `only_if` matches, and return whether it did.

        The change is durable when this returns. A missing value counts as an empty one.
        """
        operation = c_void_p(self._rados.rados_create_write_op())
        try:
            self._rados.rados_write_op_create(operation, 0, None)
            for key, value in only_if.items():
                name = key.encode()
                self._rados.rados_write_op_omap_cmp2(
                    operation, name, _EQUAL, value, len(name), len(value), None
                )
            names, lengths = _texts([key.encode() for key in values])
            contents, sizes = _texts(list(values.values()))
            self._rados.rados_write_op_omap_set2(
                operation, names, contents, lengths, sizes, len(values)
            )
            with self._pool.used() as pool:
                result = self._rados.rados_write_op_operate(operation, pool, self._name, None, 0)
        finally:
            self._rados.rados_release_write_op(operation)
        if result == -errno.ECANCELED:
            return False
        check(result, self.name)
        return True

    def notify(self, message: bytes, timeout_s: int) -> list[bytes]:
        """Notify all watchers of the object, and return the responses that arrive in time."""
        reply, length = c_void_p(), c_size_t()
        timeout_ms = timeout_s * 1000
        with self._pool.used() as pool:
            result = self._rados.rados_notify2(
                pool, self._name, message, len(message), timeout_ms, byref(reply), byref(length)
            )
        try:
            if result == -errno.ENOENT:
                return []
            # A timeout only means that some watchers did not respond.
            if result != -errno.ETIMEDOUT:
                check(result, self.name)
            return _answers(ctypes.string_at(reply, length.value)) if reply else []
        finally:
            if reply:
                self._rados.rados_buffer_free(reply)

    def watch(
        self, answer: Callable[[bytes], bytes | None], on_error: Callable[[StorageError], None]
    ) -> Watch:
        """Respond to notifications from now on, creating the object if it is missing.

        `answer` returns the response, or None to send none. `on_error` is called when the watch
        ends, including when this client is fenced. Both run on librados threads.
        """
        self.change({}, only_if={})
        return Watch(self._pool, self._name, answer, on_error)

    def fence(self, address: str) -> None:
        """Blocklist the client with this address.

        On return, this client has the new OSD map, and every OSD fetches that map before it handles
        another request from this client.
        """
        with self._pool.used() as pool:
            cluster = c_void_p(self._rados.rados_ioctx_get_cluster(pool))
            result = self._rados.rados_blocklist_add(cluster, address.encode(), FENCED_S)
            check(result, f"blocklisting the Ceph client {address}")
            check(self._rados.rados_wait_for_latest_osdmap(cluster), "fetching the latest OSD map")
        fenced.add(address)


class Watch:
    """Responds to an object's notifications until it is closed."""

    def __init__(
        self,
        pool: Pool,
        name: bytes,
        answer: Callable[[bytes], bytes | None],
        on_error: Callable[[StorageError], None],
    ) -> None:
        self._rados = rados = libraries()[0]
        self._pool = pool
        self._handle = c_uint64()

        def notified(
            _: int | None, number: int, handle: int, sender: int, data: int | None, length: int
        ) -> None:
            message = ctypes.string_at(data, length) if data else b""
            reply = answer(message)
            if reply is None:
                return
            rados.rados_notify_ack(pool.handle, name, number, handle, reply, len(reply))

        def failed(_: int | None, handle: int, result: int) -> None:
            try:
                check(result, name.decode())
            except StorageError as error:
                on_error(error)

        self._callbacks = _OnNotify(notified), _OnError(failed)  # must outlive the watch
        result = rados.rados_watch3(
            pool.handle, name, byref(self._handle), *self._callbacks, _WATCH_TIMEOUT_S, None
        )
        check(result, name.decode())

    def close(self) -> None:
        """Stop watching. Idempotent. Must not be called from `answer` or `on_error`."""
        if not self._handle:
            return
        # Ignore the result, because this call fails if the watch has already ended.
        self._rados.rados_unwatch2(self._pool.handle, self._handle)
        self._handle = c_uint64()
        self._rados.rados_watch_flush(self._rados.rados_ioctx_get_cluster(self._pool.handle))


def _texts(texts: Sequence[bytes]) -> tuple[Any, Any]:
    """Return arrays of pointers and lengths, as librados expects them."""
    count = len(texts)
    return (c_char_p * count)(*texts), (c_size_t * count)(*map(len, texts))


def _answers(reply: bytes) -> list[bytes]:
    """Extract the responses from a notify reply, ignoring the list of timeouts after them."""
    (count,) = struct.unpack_from("<I", reply)
    answers, position = [], 4
    for _ in range(count):
        _, _, length = struct.unpack_from("<QQI", reply, position)
        position += 20
        answers.append(reply[position : position + length])
        position += length
    return answers
