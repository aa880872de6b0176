"""Moves a disk's stored identity, reservations and restore marker to a new name.

They are first copied to the new name, then the config is written, and then they are removed from
the old name. Whenever the power fails, the name that is in the config has them.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from ..config.model import Config
from ..state.store import StateReader, StateStore
from ..util.errors import UsageError
from .identities import regenerate_identities
from .images import DOCUMENT
from .reservations import document_name
from .restore_marker import RECORD_KEY, marker_renamed
from .state_router import state_to_change


def require_unused_name(config: Config, old: str, new: str) -> None:
    """Raise UsageError if `new` is the name of a former disk. Changes nothing. Blocking."""
    _require_unused_name(StateReader(config.server.state_dir), old, new)


def _require_unused_name(state: StateReader, old: str, new: str) -> None:
    entries = (state.load(DOCUMENT) or {}).get("disks", {})
    former = entries.get(new, {})
    if old in entries and former.get("format") and former["seed"] != entries[old]["seed"]:
        path = (former.get("image") or {}).get("path") or "an unknown file"
        raise UsageError(
            f'"{new}" was the name of the disk in {path}, which initiators may remember; choose'
            " another name"
        )


@contextmanager
def renamed(config: Config, old: str, new: str) -> Iterator[StateStore | None]:
    """Rename a disk's state around a block that renames it in the config.

    Yields None if there is no state directory. Raises StateError, including while a server is
    running, and UsageError if `new` is the name of a former disk.
    """
    directory = config.server.state_dir
    if not directory.is_dir():
        yield None
        return
    with state_to_change(config, directory) as state:
        disks = {**config.disks, new: config.disks[old]}
        state.locate_disks(config.model_copy(update={"disks": disks}))
        _require_unused_name(state, old, new)
        entries = (state.load(DOCUMENT) or {}).get("disks", {})
        entry = dict(entries.get(old, {}))
        with marker_renamed(directory, old, new, entry):
            if entry:
                state.save(DOCUMENT, {"disks": {**entries, new: entry}})
            if (reservations := state.load(document_name(old))) is not None:
                state.save(document_name(new), {**reservations, "disk": new})
            yield state
        if reservations is not None:
            state.save(document_name(old), {**reservations, "type": None, "registrations": []})
        if old in entries:  # the old name may be reused for another disk
            regenerate_identities({old: config.disks[old]}, state)
            entries = (state.load(DOCUMENT) or {})["disks"]
            entries[old].update(format=None, size_bytes=None, image={"now": new})
            entries[old].pop(RECORD_KEY, None)
            state.save(DOCUMENT, {"disks": entries})
            del entries[old]  # Ceph state objects keep the entry saved above
            state.save(DOCUMENT, {"disks": entries})
