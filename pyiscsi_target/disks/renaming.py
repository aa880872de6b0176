"""Gives what is stored about a disk to another name.

The config is written in between. So first both names have the identity and the reservations, and
then the old one loses them. If the power fails at any time, the name in the config has them.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from ..config.model import Config
from ..state.store import StateStore
from ..util.errors import UsageError
from .identities import draw_again
from .images import DOCUMENT, KnownDisks
from .reservations import document_name
from .state_router import state_to_change


@contextmanager
def renamed(config: Config, old: str, new: str) -> Iterator[StateStore | None]:
    """A disk gets its new name in the config during this block. None: nothing is stored.

    Raises StateError, also while a server runs, and Mistake if `new` was another disk.
    """
    directory = config.server.state_dir
    if not directory.is_dir():
        yield None
        return
    with state_to_change(config, directory) as state:
        disks = {**config.disks, new: config.disks[old]}
        state.place_disks(config.model_copy(update={"disks": disks}))
        entries = (state.load(DOCUMENT) or {}).get("disks", {})
        if old in entries:
            was_served = new in entries and entries[new].get("format") is not None
            if was_served and entries[new]["seed"] != entries[old]["seed"]:
                was = f"was the disk {KnownDisks(directory).image_of(new)}"
                raise UsageError(f"{new!r} {was}, which hosts may know; use another name")
            entries[new] = entries[old]
            state.save(DOCUMENT, {"disks": entries})
        if (reservations := state.load(document_name(old))) is not None:
            state.save(document_name(new), {**reservations, "disk": new})
        yield state
        if reservations is not None:
            state.save(document_name(old), {**reservations, "type": None, "registrations": []})
        if old in entries:  # it may become the name of another disk
            draw_again({old: config.disks[old]}, state)
            entries = (state.load(DOCUMENT) or {})["disks"]
            entries[old].update(format=None, size_bytes=None, image={"now": new})
            state.save(DOCUMENT, {"disks": entries})
            del entries[old]  # objects in Ceph keep what they have
            state.save(DOCUMENT, {"disks": entries})
