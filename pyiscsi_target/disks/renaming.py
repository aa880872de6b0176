"""Moves a disk's stored identity, reservations and restore marker to a new name.

They are first copied to the new name, then the change is committed, and then they are removed from
the old name. Whenever the power fails, the name under which the disk is known has them.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from ..config.create import numbers
from ..config.model import Config
from ..state.store import StateReader, StateStore
from ..storage.schemes import is_in_ceph
from .detached import recorded_images
from .identities import regenerate_identities, seeds_of
from .images import DOCUMENT
from .reservations import document_name
from .restore_marker import RECORD_KEY, delete_marker, marker_renamed
from .state_router import StateRouter, state_to_change


def successor_name(state: StateReader, name: str, taken: Collection[str]) -> str | None:
    """Return the name that the former disk `name` gets when another disk takes its name.

    Returns None if no disk of that name was ever served. Blocking. Raises ExpectedError.
    """
    entries = (state.load(DOCUMENT) or {}).get("disks", {})
    if name not in entries or entries[name].get("format", "unknown") is None:
        return None
    path = (entries[name].get("image") or {}).get("path", "")
    existing = {image.name for image in recorded_images(state.directory)}

    def is_free(other: str) -> bool:
        """A deleted predecessor at the same path is forgotten, so that rebuilds leave no trail."""
        if other not in entries:
            return True
        image = entries[other].get("image") or {}
        is_deleted = other not in existing and not image.get("device")
        return is_deleted and image.get("path") == path and not is_in_ceph(path)

    names = (f"{name}-old{suffix}" for suffix in numbers())
    return next(other for other in names if other not in taken and is_free(other))


def release_name(router: StateRouter, name: str, taken: Collection[str]) -> None:
    """Move a former disk's state to its `successor_name`, so that a new disk can have `name`.

    This can be repeated after an interruption. Blocking. Raises ExpectedError.
    """
    with router.locked(DOCUMENT):
        successor = successor_name(router, name, taken)
        former = (router.load(DOCUMENT) or {}).get("disks", {}).get(name, {}).get("image") or {}
        state = router.take_former(former.get("path", ""), [name, successor or name])
        entries = dict((state.load(DOCUMENT) or {}).get("disks", {}))
        entry = entries.pop(name, None)
        if successor is not None:
            with _moved(state, name, successor, entry):
                state.save(DOCUMENT, {"disks": {**entries, successor: entry}})
        elif entry is not None:
            state.save(DOCUMENT, {"disks": entries})
        _clear_reservations(state.local, name)
        delete_marker(state.directory, name)


@contextmanager
def _moved(state: StateStore, old: str, new: str, entry: dict[str, Any]) -> Iterator[None]:
    """Move the reservations and the restore marker around a block that commits the new name."""
    with marker_renamed(state.directory, old, new, entry):
        if (reservations := state.load(document_name(old))) is None:
            _clear_reservations(state, new)
        else:
            state.save(document_name(new), {**reservations, "disk": new})
        yield
    _clear_reservations(state, old)


def _clear_reservations(state: StateStore, disk: str) -> None:
    if (reservations := state.load(document_name(disk))) and reservations["registrations"]:
        state.save(document_name(disk), {**reservations, "type": None, "registrations": []})


@contextmanager
def renamed(config: Config, old: str, new: str) -> Iterator[StateStore | None]:
    """Rename a disk's state around a block that renames it in the config.

    A former disk called `new` is renamed first. Yields None if there is no state
    directory. Raises StateError, including while a server is running.
    """
    directory = config.server.state_dir
    if not directory.is_dir():
        yield None
        return
    with state_to_change(config, directory) as state:
        disks = {**config.disks, new: config.disks[old]}
        state.locate_disks(config)
        seeds = seeds_of(state)
        if old not in seeds or seeds.get(new) != seeds[old]:  # else this rename was interrupted
            release_name(state, new, config.disks)
        state.locate_disks(config.model_copy(update={"disks": disks}))
        entries = (state.load(DOCUMENT) or {}).get("disks", {})
        entry = dict(entries.get(old, {}))
        with _moved(state, old, new, entry):
            if entry:
                state.save(DOCUMENT, {"disks": {**entries, new: entry}})
            yield state
        if old in entries:  # the old name may be reused for another disk
            regenerate_identities({old: config.disks[old]}, state)
            entries = (state.load(DOCUMENT) or {})["disks"]
            entries[old].update(format=None, size_bytes=None, image={"now": new})
            entries[old].pop(RECORD_KEY, None)
            state.save(DOCUMENT, {"disks": entries})
            del entries[old]  # Ceph state objects keep the entry saved above
            state.save(DOCUMENT, {"disks": entries})
