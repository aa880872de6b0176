"""Detects a copied state directory, which would give two servers' disks the same identities.

Initiators treat two such disks as paths to one disk, and multipath combines them. But a directory
that was moved or restored must keep its identities, and has the same content as a copy. Each server
therefore records where it runs. If the path has changed and the old directory still has the same
identities, this one is a copy. If the machine has changed, the old directory cannot be checked, so
the operator is warned once.

With the `moves` setting, the state directory fails over between two machines, each with its own
path. Only a third machine or another path then indicates a copy.
"""

import hashlib
import logging
import os
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from ...config.model import Config
from ...disks.identity.document import seeds_of
from ...log import log_event
from ...state.store import DamagedState, Document, DryRunStore, StateError, StateReader, StateStore
from ...util import shell
from ...util.files import is_same_file
from ...util.own_command import own_command
from ...util.threads import run_in_thread
from ..local_addresses import in_container

DOCUMENT = "place"

_MACHINE_IDS = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))
_NETWORK_CARDS = Path("/sys/class/net")
_PERMANENT = "0"  # NET_ADDR_PERM in linux/netdevice.h: the card's own address

_log = logging.getLogger(__name__)


class _Place(BaseModel):
    """The types of the stored document's fields."""

    state_dir: str
    machine: list[str]
    other: _Place | None = None


def this_machine() -> Collection[str]:
    """Return hashes of this machine's ID and of its network cards' MAC addresses. Blocking.

    Cloned machines share the ID, but have new MAC addresses. The result is empty if these are
    unknown, as on macOS, or unstable, as in containers.
    """
    if in_container():
        return []
    texts = (f"pyiscsi-target {identifier}" for identifier in _identifiers())
    return [hashlib.sha256(text.encode()).hexdigest()[:16] for text in texts]


def _identifiers() -> Iterator[str]:
    if sys.platform == "win32":
        import winreg

        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, r"SOFTWARE\Microsoft\Cryptography") as key:
            yield str(winreg.QueryValueEx(key, "MachineGuid")[0])
        return
    machine_ids = {_read(path) for path in _MACHINE_IDS} - {"", "uninitialized"}
    yield from sorted(machine_ids)[:1]
    if not machine_ids or not _NETWORK_CARDS.is_dir():
        return
    for card in sorted(_NETWORK_CARDS.iterdir()):
        if (card / "device").exists() and _read(card / "addr_assign_type") == _PERMANENT:
            yield _read(card / "address")


def _read(path: Path) -> str:
    try:
        return path.read_text("ascii").strip()
    except OSError, ValueError:
        return ""


def why_copied(
    store: StateStore, disks: Iterable[str], machine: Collection[str], *, moves: bool = False
) -> str | None:
    """Return why other disks may have the same identities as `disks`, or None.

    `machine` is the result of `this_machine`. Unless the directory is a copy, its current location
    is recorded. May block indefinitely. Raises StateError.
    """
    now = _current_place(store, machine)
    before = _load(store) or now
    other = before.get("other") if moves else None  # the record from the other machine
    if _is_other_machine(before["machine"], now["machine"]):
        expected = other or {**before, "machine": []}
        last = {key: before[key] for key in now}
        store.save(DOCUMENT, {**now, "other": last} if moves else now)
        if not moves:
            return "they were served on another machine, which may still serve them"
        if _is_other_machine(expected["machine"], now["machine"]):
            return "they were served on two other machines, which may still serve them"
        if expected["state_dir"] != now["state_dir"]:
            return (
                f"they were served from {expected['state_dir']}, and may still be on the other"
                " machine"
            )
        return None
    if other:
        now["other"] = other
    old = Path(before["state_dir"])
    if str(old) != now["state_dir"]:
        own = seeds_of(store)
        common = {own[disk] for disk in disks if disk in own} & _seeds_in(old, store.directory)
        if common:
            return f"the disks recorded in {old} have the same identities"
    if store.load(DOCUMENT) != now:
        store.save(DOCUMENT, now)
    return None


def _current_place(state: StateReader, machine: Collection[str]) -> Document:
    return {"state_dir": os.path.realpath(state.directory), "machine": list(machine)}


def _load(state: StateReader) -> Document | None:
    """Return the recorded place. Raises StateError, which is DamagedState for a wrong type too."""
    place = state.load(DOCUMENT)
    if place is not None:
        try:
            _Place.model_validate(place, strict=True)
        except ValidationError:
            raise DamagedState(f'the state document "{DOCUMENT}" has an invalid field') from None
    return place


def has_moved(state: StateReader) -> bool:
    """Return whether the state directory was last used at another path. Raises StateError."""
    try:
        place = _load(state)
    except DamagedState:
        return False
    return place is not None and place["state_dir"] != os.path.realpath(state.directory)


def original_of(config: Config) -> str | None:
    """Return the state directory on this machine of which the config's is a copy. Blocking."""
    store = DryRunStore(config.server.state_dir)
    with suppress(StateError):
        place = _load(store)
        if place is not None and why_copied(store, config.disks, ()) is not None:
            return str(place["state_dir"])
    return None


def remedy_for_move(original: str | None) -> str:
    """Return the step for a server that was moved, given the result of `original_of`."""
    if original is None:
        return "if you have moved the server, only make sure that the old one cannot start"
    rename = shell.join(("mv", original, f"{original}.moved"))
    return f"if you have moved the server, stop the old one and run `{rename}`"


def remedy_for_copy(config: Config) -> str:
    """Return the steps for a copied state directory, after a move and for a copy. Blocking."""
    command = own_command("disk", "new-identity", "--all", "--config", config.source.argument)
    return (
        "initiators treat disks with the same identity as one disk;"
        f" {remedy_for_move(original_of(config))}; if this is a copy, disconnect the initiators,"
        f" stop the server and run: {command}"
    )


async def warn_of_copy(store: StateStore, config: Config) -> None:
    """Log a warning if the state directory appears to be a copy. Replace a damaged record.

    The check runs in a thread, because reading the original directory may hang.
    """

    def check() -> None:
        machine = this_machine()
        try:
            why = why_copied(store, config.disks, machine, moves=config.server.moves)
        except DamagedState as error:
            log_event(_log, logging.WARNING, "state_file_damaged", document=DOCUMENT, why=error)
            store.save(DOCUMENT, _current_place(store, machine))
            return
        if why is not None:
            remedy = remedy_for_copy(config)
            log_event(_log, logging.WARNING, "identities_copied", reason=why, hint=remedy)

    try:
        await run_in_thread(check)
    except StateError as error:  # the disks are served anyway
        log_event(_log, logging.WARNING, "place_not_stored", reason=error)


def _is_other_machine(before: list[str], now: list[str]) -> bool:
    """Return whether two results of `this_machine` differ in their ID, or share no MAC address."""
    if not before or not now:
        return False
    cards, same = set(before[1:]), set(before[1:]) & set(now[1:])
    return before[0] != now[0] or bool(cards and now[1:] and not same)


def _seeds_in(other: Path, own: Path) -> set[Any]:
    """Return the seeds in another state directory, unless it is missing or is an alias of `own`."""
    try:
        if is_same_file(other, own):
            return set()
        return set(seeds_of(StateReader(other)).values())
    except OSError, StateError:
        return set()
