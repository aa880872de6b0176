"""RBD images: creating, opening, locking and resizing them, and checking for other users.

All calls block, and raise StorageError.
"""

import errno
import shlex
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from ctypes import byref, c_size_t, c_uint64, c_void_p, create_string_buffer
from dataclasses import dataclass
from pathlib import Path
from threading import Lock

from ..base import StorageError, StorageFault
from . import users
from .cache import harmful_setting, settings_of
from .calls import check, libraries
from .claims import CLAIMS, Claim, claim
from .image_name import ImageName
from .library import Pool, SharedCluster
from .objects import fenced
from .used_ranges import used_ranges

_EXCLUSIVE_LOCK = 1 << 2  # RBD_FEATURE_EXCLUSIVE_LOCK
_NAME_BYTES = 4096
_RANGES = 1 << 16  # the most used ranges to fetch with one request
_DEFAULT_CONF = Path("/etc/ceph/ceph.conf")


@dataclass(frozen=True, slots=True)
class Login:
    """The ceph.conf and user for a cluster. The default config is the one that `rbd` uses."""

    conf: Path | None = None
    user: str = "admin"

    @contextmanager
    def pool_of(self, image: ImageName) -> Iterator[tuple[Pool, SharedCluster]]:
        """Open the pool or namespace of an image, and yield it with its client."""
        shared = SharedCluster.open(self.conf, self.user)
        try:
            pool = shared.cluster.pool(image.pool, image.namespace)
            try:
                yield pool, shared
            finally:
                pool.close()
        finally:
            shared.close()

    def command(self, *words: str, program: str = "rbd") -> str:
        """Return a shell command that runs a Ceph tool with this config and user."""
        conf = [] if self.conf in (None, _DEFAULT_CONF) else ["--conf", str(self.conf)]
        user = [] if self.user == "admin" else ["--id", self.user]
        return shlex.join([program, *words, *user, *conf])


def create_image(name: ImageName, login: Login, size_bytes: int, data_pool: str | None) -> None:
    """Create an image, optionally with its data in a separate `data_pool`."""
    with login.pool_of(name) as (pool, _):
        pool.create_image(name.image, size_bytes, data_pool)


def remove_image(name: ImageName, login: Login) -> None:
    """Delete an image, which must not be open."""
    with login.pool_of(name) as (pool, _):
        pool.remove_image(name.image)


def open_unused(name: ImageName, login: Login, *, read_only: bool) -> Image:
    """Open an image. Raises StorageError: BUSY if another client could write to it."""
    image = Image(name, login, read_only=read_only)
    try:
        if name.snapshot is None:
            image.require_unused(read_only=read_only)
    except BaseException:
        image.close()
        raise
    return image


def claimed(name: ImageName, login: Login, owner: str, own: str) -> str:
    """Return the error message for an image whose state is in the object `owner`, not in `own`."""
    namespace = ["--namespace", name.namespace] if name.namespace else []
    release = ["--pool", name.pool, *namespace, "rmomapkey", CLAIMS, name.image]
    return (
        f'rbd:{name}: its identity and reservations are in the object "{owner}", but this server\'s'
        f' ceph_object is "{own}"; correct that in [server]. To present it as a new disk instead,'
        f" stop the servers that served it and run: {login.command(*release, program='rados')}"
    )


class NoImage(StorageError):
    """The cluster is reachable, but the pool has no such image."""

    def __init__(self, name: str) -> None:
        super().__init__(StorageFault.MISSING, f"{name}: no such image")


class Image:
    """An open image. `address` is this client's address as other clients see it."""

    def __init__(self, name: ImageName, login: Login, *, read_only: bool) -> None:
        """Open the image. Raises StorageError, or NoImage if it does not exist."""
        self.name = f"rbd:{name}"
        self.handle = c_void_p()
        self._name = name
        self._login = login
        self._rbd = libraries()[1]
        self._in_use = Lock()  # keeps one thread from closing the image while another uses it
        self._pool_and_client = ExitStack()
        try:
            pool, self._client = self._pool_and_client.enter_context(login.pool_of(name))
            self._pool = pool
            self.address = self._client.cluster.address
            self._open_handle(self.handle, read_only=read_only)
        except BaseException:
            self.close()
            raise

    def _open_handle(self, handle: c_void_p, *, read_only: bool) -> None:
        name = self._name
        opener = self._rbd.rbd_open_read_only if read_only else self._rbd.rbd_open
        snapshot = None if name.snapshot is None else name.snapshot.encode()
        opened = opener(self._pool.handle, name.image.encode(), byref(handle), snapshot)
        if opened == -errno.ENOENT:
            raise NoImage(self.name)
        self._check(opened)

    def reopen(self) -> None:
        """Reopen a read-only image to see its current state. No operation may be in flight."""
        fresh = c_void_p()
        with self._open() as handle:
            self._open_handle(fresh, read_only=True)
            old, handle.value = c_void_p(handle.value), fresh.value
            self._rbd.rbd_close(old)

    def measure(self) -> int:
        """Return the current size of a read-only image, for which Ceph sends no notifications."""
        if self._name.snapshot is not None:
            return self.size_bytes
        with closing(Image(self._name, self._login, read_only=True)) as image:
            return image.size_bytes

    def _check(self, result: int) -> None:
        check(result, self.name)

    @contextmanager
    def _open(self) -> Iterator[c_void_p]:
        """Keep the image open during the block."""
        with self._in_use:
            if not self.handle:
                raise StorageError(StorageFault.GONE, f"{self.name}: is closed")
            yield self.handle

    def require_unused(self, *, read_only: bool) -> None:
        """Raise StorageError if another client could write to the image, even if it never has."""
        with self._open() as handle:
            is_primary = users.is_primary(handle, self.name)
            found = {*users.watchers(handle, self.name)} - {self.address} - fenced
            lockers = users.lockers(handle, self.name)
        if is_primary is False and (found or not read_only):
            message = (
                f"{self.name}: is a mirror of an image in another cluster; to serve it here, demote"
                f" the primary image and run: {self.command('mirror', 'image', 'promote')}"
            )
            raise StorageError(StorageFault.BUSY, message)
        # rbd-mirror keeps a primary image open but never locks it, so count only
        # clients with a lock.
        if is_primary and self.can_be_locked:
            found &= {locker.address for locker in lockers}
        if found:
            message = (
                f"{self.name}: is in use by {', '.join(sorted(found))}; stop the virtual machine,"
                " `rbd map` or other server that has it open"
            )
            raise StorageError(StorageFault.BUSY, message)

    def why_not_durable(self) -> str | None:
        """Return a message with a remedy if the RBD cache could lose writes, otherwise None."""
        with self._open() as handle:
            harmful = harmful_setting(settings_of(handle, self.name))
        if harmful is None:
            return None
        command = self.command("config", "image", "set", arguments=harmful)
        return f"{self.name}: the RBD cache could lose acknowledged writes; run: {command}"

    def require_no_manual_lock(self) -> None:
        """Raise StorageError if `rbd lock add` has locked the image, which would block `lock`."""
        with self._open() as handle:
            locks = [locker for locker in users.lockers(handle, self.name) if locker.is_manual]
        for locker in locks:
            command = self.command("lock", "remove", arguments=[locker.lock, locker.client])
            message = (
                f"{self.name}: {locker.client} at {locker.address} has locked it with"
                f' `rbd lock add`, as "{locker.lock}"; if that client is no longer using it, run:'
                f" {command}"
            )
            raise StorageError(StorageFault.BUSY, message)

    def command(self, *words: str, arguments: Iterable[str] = ()) -> str:
        """Return an `rbd` shell command for this image."""
        return self._login.command(*words, str(self._name), *arguments)

    @property
    def can_be_locked(self) -> bool:
        features = c_uint64()
        with self._open() as handle:
            self._check(self._rbd.rbd_get_features(handle, byref(features)))
        return bool(features.value & _EXCLUSIVE_LOCK)

    def lock(self) -> None:
        """Take the exclusive lock, which blocks other writers until the image is closed.

        A previous lock owner that no longer watches the image is fenced.
        """
        with self._open() as handle:
            self._check(self._rbd.rbd_lock_acquire(handle, 0))

    def claim(self, state_object: str) -> None:
        """Record the image's state object. Raises StorageError if it already has another."""
        with self._open():
            owner = claim(self._pool, self._name.image, Claim(self.id, state_object))
        if owner != state_object:
            message = claimed(self._name, self._login, owner, state_object)
            raise StorageError(StorageFault.INVALID, message)

    def lost(self, reason: str) -> None:
        """Notify the server that another client has fenced this one or taken the lock."""
        self._client.on_lost(reason)

    @property
    def id(self) -> str:
        """The image's ID, which does not change when it is renamed."""
        found = create_string_buffer(_NAME_BYTES)
        self._check(self._rbd.rbd_get_id(self.handle, found, _NAME_BYTES))
        return found.value.decode()

    @property
    def is_renamed(self) -> bool:
        """Whether the image has been renamed since it was opened."""
        name, length = create_string_buffer(_NAME_BYTES), c_size_t(_NAME_BYTES)
        with self._open() as handle:
            self._check(self._rbd.rbd_get_name(handle, name, byref(length)))
        return name.value.decode() != self._name.image

    @property
    def size_bytes(self) -> int:
        size = c_uint64()
        with self._open() as handle:
            self._check(self._rbd.rbd_get_size(handle, byref(size)))
        return size.value

    def available_bytes(self) -> int | None:
        """Return the free space in the image's data pool, or None if it is unknown."""
        with self._open() as handle:
            pool: int = self._rbd.rbd_get_data_pool_id(handle)
        return self._client.cluster.space.available_bytes(pool)

    def resize(self, size_bytes: int) -> None:
        with self._open() as handle:
            self._check(self._rbd.rbd_resize(handle, size_bytes))

    def used_ranges(
        self, start_bytes: int, end_bytes: int, limit: int
    ) -> tuple[list[tuple[int, int]], int]:
        """Return up to `limit` allocated ranges as (start, end), and where the scan ended."""
        with self._open() as handle:
            return used_ranges(handle, self.name, start_bytes, end_bytes, limit)

    def used_bytes(self) -> int:
        """Return the total size of the image's existing objects."""
        position, used_bytes, size_bytes = 0, 0, self.size_bytes
        while position < size_bytes:
            found, position = self.used_ranges(position, size_bytes, _RANGES)
            used_bytes += sum(end - start for start, end in found)
        return used_bytes

    def close(self) -> None:
        """Close the image. Idempotent."""
        with self._in_use:
            handle, self.handle = self.handle, c_void_p()
            if handle:
                self._rbd.rbd_close(handle)
        self._pool_and_client.close()
