"""A server's state objects in Ceph: one in each pool that contains any of its disks."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from threading import Thread

from ..storage.base import StorageError
from ..storage.ceph.claims import CLAIMS, Claim, claims_in
from ..storage.ceph.image import Image, Login, claimed
from ..storage.ceph.image_name import ImageName
from ..storage.ceph.library import SharedCluster
from ..storage.ceph.objects import SharedObject
from .owned_object import DryRunObject, ObjectReader, OwnedObject, Server
from .state_file import StateError

ANSWER_S = 5.0  # how long to wait for a pool, whose OSD may hang

PoolName = tuple[str, str]
"""A pool and a namespace, which is usually empty."""


@dataclass(frozen=True, slots=True)
class Cluster:
    """The Ceph config file and user (see `SharedCluster`), and the name of the state objects."""

    conf: Path | None
    user: str
    name: str


class NoPool(StateError):
    """A pool cannot be used. `pool` is None if the whole cluster is unreachable.

    If only one image is affected, `pool` also includes the image's name.
    """

    def __init__(self, reason: str, pool: PoolName | tuple[str, str, str] | None) -> None:
        super().__init__(reason)
        self.pool = pool


class _Objects[T: ObjectReader](ABC):
    """Opens state objects on demand. All methods block and raise StateError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._client: SharedCluster | None = None
        self._pools = ExitStack()
        self._objects: dict[PoolName, T] = {}
        self._asked: dict[PoolName, Future[None]] = {}  # pools that have not responded yet

    def open(self, pools: Iterable[PoolName]) -> dict[PoolName, T]:
        """Open the objects in these pools, in an order that is the same on all servers."""
        for name in sorted(set(pools)):
            if name not in self._objects:
                self._objects[name] = self._open(name)
        return self._objects

    def _open(self, name: PoolName) -> T:
        client = self.client
        self._require_answer(name)
        try:
            pool = client.cluster.pool(*name)
        except StorageError as error:
            raise NoPool(str(error), name) from error
        self._pools.callback(pool.close)
        pool_name = "/".join(filter(None, name))
        where = f'the object "{self._cluster.name}" in the Ceph pool {pool_name}'
        return self._make(SharedObject(pool, self._cluster.name), where)

    @abstractmethod
    def _make(self, shared: SharedObject, where: str) -> T:
        """Return the state object for a Ceph object that has just been opened."""

    def _require_answer(self, name: PoolName) -> None:
        """Raise NoPool if the pool does not respond.

        A request cannot be cancelled, so a thread keeps waiting and the next call checks on it.
        """
        is_new = name not in self._asked
        if is_new:
            self._asked[name] = Future()
            Thread(target=self._ask, args=(name, self._asked[name]), daemon=True).start()
        try:
            self._asked[name].result(ANSWER_S if is_new else 0)
        except TimeoutError:
            pool_name = "/".join(filter(None, name))
            message = f"the Ceph pool {pool_name} is not responding; see `ceph health detail`"
            raise NoPool(message, name) from None
        except StorageError as error:
            del self._asked[name]
            raise NoPool(str(error), name) from error
        del self._asked[name]

    def _ask(self, name: PoolName, answered: Future[None]) -> None:
        """Probe a pool by reading each object that the server needs, and complete `answered`.

        The objects may be on different OSDs, any of which may hang.
        """
        try:
            with (
                closing(SharedCluster.open(self._cluster.conf, self._cluster.user)) as client,
                closing(client.cluster.pool(*name)) as pool,
            ):
                for object_name in (self._cluster.name, CLAIMS):
                    SharedObject(pool, object_name).read("owner")
        except StorageError as error:
            answered.set_exception(error)
        else:
            answered.set_result(None)

    def require_unclaimed(self, images: Iterable[ImageName]) -> None:
        """Raise NoPool if the state of any of the images is in a different state object."""
        by_pool: dict[PoolName, list[ImageName]] = {}
        for image in images:
            by_pool.setdefault((image.pool, image.namespace), []).append(image)
        login, own = Login(self._cluster.conf, self._cluster.user), self._cluster.name
        for name, pool_images in by_pool.items():
            try:
                with closing(self.client.cluster.pool(*name)) as pool:
                    claims = claims_in(pool, [image.image for image in pool_images])
            except StorageError as error:
                raise NoPool(str(error), name) from error
            for image in pool_images:
                found = claims.get(image.image)
                if (
                    found is None
                    or found.state_object == own
                    or not _claim_matches(image, login, found)
                ):
                    continue
                message = claimed(image, login, found.state_object, own)
                raise NoPool(message, (*name, image.image))

    @property
    def client(self) -> SharedCluster:
        """The Ceph client, which the disks share, so that fencing stops both state and disk I/O."""
        if self._client is None:
            try:
                self._client = SharedCluster.open(self._cluster.conf, self._cluster.user)
            except StorageError as error:
                raise NoPool(str(error), None) from error
        return self._client

    def check(self) -> None:  # noqa: B027
        """Do nothing. Only `OwnedObjects` has an ownership to verify."""

    def leave(self, successor: str | None = None) -> None:
        """Close the objects, releasing them to `successor` or else to any server. Idempotent."""
        self._objects.clear()
        self._pools.close()
        client, self._client = self._client, None
        if client is not None:
            client.close()


def _claim_matches(name: ImageName, login: Login, claim: Claim) -> bool:
    """Return whether a claim belongs to this image, not to a deleted one of the same name.

    A claim records which state object holds an image's state.
    """
    try:
        with closing(Image(name, login, read_only=True)) as image:
            return image.id == claim.image_id
    except StorageError:  # opening the disk will report the error
        return False


class PoolObjects(_Objects[ObjectReader]):
    """Opens state objects for reading only."""

    def _make(self, shared: SharedObject, where: str) -> ObjectReader:
        return ObjectReader(shared, where)


class DryRunObjects(_Objects[DryRunObject]):
    """Opens state objects for a dry run, which discard whatever is saved."""

    def _make(self, shared: SharedObject, where: str) -> DryRunObject:
        return DryRunObject(shared, where)


class OwnedObjects(_Objects[OwnedObject]):
    """Takes ownership of the objects that it opens."""

    def __init__(self, cluster: Cluster, server: Server, silent: str | None = None) -> None:
        """`silent` is the address of an owner that has already been polled without a response."""
        super().__init__(cluster)
        self._server = server
        self._silent = silent
        self._owned: list[OwnedObject] = []

    def _make(self, shared: SharedObject, where: str) -> OwnedObject:
        self.client.on_lost = self._server.on_lost
        owned = OwnedObject(shared, where, self._server, self.client.cluster.address)
        try:
            owned.take(self._silent)
        except StateError:
            owned.release()
            raise
        self._owned.append(owned)
        return owned

    def check(self) -> None:
        """Verify that polls reach this server for each owned object. See `OwnedObject.check`."""
        for owned in list(self._owned):
            owned.check()

    def leave(self, successor: str | None = None) -> None:
        """Release the objects. Call this only after the last write to an image has completed."""
        # Release in reverse order, so that a server that takes the first object finds the rest
        # free.
        while self._owned:
            self._owned.pop().release(successor)
        super().leave()
