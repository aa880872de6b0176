"""The state of a server whose disks are in several places.

What is stored about a disk in a file is in the state directory. What is stored about an image in
Ceph is beside it, in an object of its pool, so that another server can go on with the disk. This
store finds the right place for each part of a document, so nobody else has to know.

The state directory has a copy of all identities, because commands that choose a name look there.
Both have the numbers of ports, to which registrations refer. If all disks are in Ceph, the numbers
there are valid: another server may have served the disks last.

With `moves`, the state directory itself may come from another machine.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from socket import gethostname
from typing import Any

from ..config.model import Config, ServerConfig
from ..state.owned_object import ObjectReader, Server
from ..state.pools import Cluster, OwnedObjects, PoolObjects
from ..state.store import DamagedState, Document, DryRunStore, StateError, StateStore
from ..storage.ceph.image_name import ImageName
from ..storage.images.in_ceph import name_in_ceph
from ..storage.schemes import pool_of, without_filters
from .images import DOCUMENT
from .reservations import document_name, is_of_one_disk, read_boot_id


class StateRouter(StateStore):
    """`local`: the store of the state directory. `pools`: the state in Ceph."""

    def __init__(self, local: StateStore, pools: PoolObjects) -> None:
        self.directory = local.directory
        self.local = local
        self._pools = pools
        self._places: dict[str, ObjectReader | None] = {}  # by disk; None: the state directory
        self._owners: dict[str, ObjectReader] = {}  # by document, for those of one disk
        self._moves = False  # whether two machines have the state directory in turn

    def place_disks(self, config: Config) -> None:
        """Find the state of these disks, too. Blocking.

        Raises StateError, also if a disk would move: its reservations are where it was opened.
        """
        disks = {name: pool_of(disk.path) for name, disk in config.disks.items()}
        objects = self._pools.open(filter(None, disks.values()))
        self._pools.require_own(_writable_images(config))
        places = {disk: pool and objects[pool] for disk, pool in disks.items()}
        for disk, place in places.items():
            if self._places.get(disk, place) is not place:
                raise StateError(
                    f"disk {disk!r} moves between Ceph and a file, or between pools; restart the"
                    " server for this, or serve it under a new name"
                )
        self._moves = config.server.moves
        self._places.update(places)
        self._owners = {document_name(disk): one for disk, one in self._places.items() if one}

    def require_free(self) -> None:
        """Raise StateError if another server serves disks in the same place."""
        for one in self._objects():
            one.require_free()

    def alone(self, name: str) -> AbstractContextManager[object]:
        return self.local.alone(name)

    def load(self, name: str) -> Document | None:
        """See `StateReader.load`. Also saves the document in each place that lacks it."""
        with self.alone(name):
            if name in self._owners:
                return self._load_of_disk(name)
            if is_of_one_disk(name):
                return self._load_moved(name) if self._moves else self.local.load(name)
            if not self._owners:
                return self.local.load(name)
            if name == DOCUMENT:
                document = self._load_identities()
            else:
                document = next(filter(None, (one.load(name) for one in self._all())), None)
            if document is not None:
                self.save(name, document)
            return document

    def _load_of_disk(self, name: str) -> Document | None:
        document = self._owners[name].load(name) or self.local.load(name)
        return document and _of_this_boot(document)

    def _load_moved(self, name: str) -> Document | None:
        """Also saves the boot id, which counts again if the directory stays here from now on."""
        document = self.local.load(name)
        if document is None or document == (restarted := _of_this_boot(document)):
            return document
        self.local.save(name, restarted)
        return restarted

    def create(self, name: str, document: Document) -> None:
        if name not in self._owners:
            self.local.create(name, document)
        elif not self._owners[name].has(name):  # a disk that was in a file keeps its document
            self._owners[name].save(name, self.local.load(name) or document)

    def save(self, name: str, document: Document) -> None:
        with self.alone(name):
            if name in self._owners:
                self._owners[name].save(name, document)
            elif not self._owners or is_of_one_disk(name):
                self.local.save(name, document)
            elif name == DOCUMENT:
                self._save_identities(document)
            else:
                for one in self._all():
                    _save_changed(one, name, document)

    @property
    def is_shared(self) -> bool:
        """Whether some disks are in Ceph."""
        return bool(self._owners)

    def check_pools(self) -> None:
        """Make sure that others hear who has the disks in Ceph. Blocking. Raises StateError."""
        self._pools.check()

    def leave_pools(self, successor: str | None = None) -> None:
        """Let another server have the disks in Ceph. Blocks while the cluster does not answer."""
        self._pools.leave(successor)

    def close(self) -> None:
        self.local.close()

    def _all(self) -> list[StateStore | ObjectReader]:
        """All places, the valid one first."""
        if all(self._places.values()):
            return [*self._objects(), self.local]
        return [self.local, *self._objects()]

    def _objects(self) -> list[ObjectReader]:
        return sorted(set(filter(None, self._places.values())), key=lambda one: one.where)

    # The identities of all disks are one document

    def _load_identities(self) -> Document | None:
        document = self.local.load(DOCUMENT)
        shared: dict[str, Any] = {}
        for one in self._objects():
            entries = _disks_in(one.load(DOCUMENT))
            shared.update((name, entries[name]) for name in self._disks_at(one) & entries.keys())
        return {"disks": {**_disks_in(document), **shared}} if shared else document

    def _save_identities(self, document: Document) -> None:
        disks = _disks_in(document)
        for one in self._objects():
            known = _disks_in(one.load(DOCUMENT))  # also those of earlier configs
            own = {name: disks[name] for name in self._disks_at(one) & disks.keys()}
            _save_changed(one, DOCUMENT, {"disks": {**known, **own}})
        _save_changed(self.local, DOCUMENT, document)

    def _disks_at(self, place: ObjectReader) -> set[str]:
        return {disk for disk, one in self._places.items() if one is place}


def cluster_of(server: ServerConfig) -> Cluster:
    """Where the state of disks in Ceph is."""
    return Cluster(server.ceph_conf, server.ceph_user, server.ceph_object)


@contextmanager
def state_to_read(config: Config) -> Iterator[StateRouter]:
    """The state of all disks, also while a server uses it. Nothing is saved. Raises StateError."""
    pools = PoolObjects(cluster_of(config.server))
    with _closed(StateRouter(DryRunStore(config.server.state_dir), pools)) as state:
        state.place_disks(config)
        yield state


@contextmanager
def state_to_change(config: Config, directory: Path) -> Iterator[StateRouter]:
    """The state of all disks for a command, while no server runs. Raises StateError."""
    server = Server(f"a command on {gethostname()}")
    pools = OwnedObjects(cluster_of(config.server), server)
    with _closed(StateRouter(StateStore(directory), pools)) as state:
        yield state


@contextmanager
def _closed(state: StateRouter) -> Iterator[StateRouter]:
    """Close all places at the end of the block."""
    try:
        yield state
    finally:
        state.leave_pools()
        state.close()


def _writable_images(config: Config) -> Iterator[ImageName]:
    for disk in config.disks.values():
        image = name_in_ceph(Path(without_filters(disk.path)))
        if image is not None and image.snapshot is None and not disk.read_only:
            yield image


def _of_this_boot(document: Document) -> Document:
    """Another machine may have served the disk. For hosts this is a restart of the target, not a
    loss of power.
    """
    return {**document, "boot_id": read_boot_id()}


def _disks_in(document: Document | None) -> dict[str, Any]:
    return dict((document or {}).get("disks", {}))


def _save_changed(place: StateStore | ObjectReader, name: str, document: Document) -> None:
    with suppress(DamagedState):
        if place.load(name) == document:
            return
    place.save(name, document)
