"""Notices that the state directory is a copy, so that two servers have disks with one identity.

Hosts take two such disks for two paths to one disk, and multipath joins them. But a directory that
was moved or restored must keep its identities, and looks the same from inside. So each server
stores where it runs. If that has changed, either the old directory still has the same identities,
which makes this one a copy, or it is gone. On another machine nobody can look: then the operator is
told once.

With `moves`, two machines have the directory in turn, each at a path of its own. Only a third one,
or another path, is a sign of a copy.
"""

import hashlib
import logging
import os
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from ...config.model import Config
from ...disks.identities import seeds_of
from ...log import log_event
from ...state.store import Document, StateError, StateReader, StateStore
from ...util.threads import run_in_thread
from ..local_addresses import in_container

DOCUMENT = "place"

_MACHINE_IDS = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))
_NETWORK_CARDS = Path("/sys/class/net")
_PERMANENT = "0"  # NET_ADDR_PERM in linux/netdevice.h: the card's own address

REMEDY = (
    "hosts take disks with one identity for one disk; if this is a copy, log out the hosts, stop"
    " the server and run: pyiscsi-target disk new-identity --all --config CONFIG"
)

_log = logging.getLogger(__name__)


def this_machine() -> Collection[str]:
    """Hashes of what tells this machine from others: its id, and the addresses of its cards.

    Cloned machines have one id, but new cards. Empty: nothing is known, as on macOS, or it changes,
    as in containers. Blocking.
    """
    if in_container():
        return []
    return [hashlib.sha256(f"pyiscsi-target {one}".encode()).hexdigest()[:16] for one in _marks()]


def _marks() -> Iterator[str]:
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
    except (OSError, ValueError):
        return ""


def why_copied(
    store: StateStore, disks: Iterable[str], machine: Collection[str], *, moves: bool = False
) -> str | None:
    """Why other disks may have the identities of these `disks`. None: there is no sign of that.

    `machine`: see `this_machine`; empty in a container, which often gets a new name. Stores where
    the directory is now, unless it is a copy. Blocking, perhaps for ever. Raises StateError.
    """
    now: Document = {"state_dir": os.path.realpath(store.directory), "machine": list(machine)}
    before = store.load(DOCUMENT) or now
    other = before.get("other") if moves else None  # where it was before, on the other machine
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
                f"they were served from {expected['state_dir']}, perhaps still on the other machine"
            )
        return None
    if other:
        now["other"] = other
    old = Path(before["state_dir"])
    if str(old) != now["state_dir"]:
        own = seeds_of(store)
        common = {own[disk] for disk in disks if disk in own} & _seeds_in(old, store.directory)
        if common:
            return f"those in {old} have the same ones"
    if store.load(DOCUMENT) != now:
        store.save(DOCUMENT, now)
    return None


async def warn_of_copy(store: StateStore, config: Config) -> None:
    """Log once if other disks may have the identities of these. The old directory may hang."""

    def look() -> str | None:
        return why_copied(store, config.disks, this_machine(), moves=config.server.moves)

    try:
        why = await run_in_thread(look)
    except StateError as error:  # the disks are served all the same
        log_event(_log, logging.WARNING, "place_not_stored", reason=error)
        return
    if why is not None:
        log_event(_log, logging.WARNING, "identities_copied", reason=why, hint=REMEDY)


def _is_other_machine(before: list[str], now: list[str]) -> bool:
    """Whether the id is another one, or no card is the same."""
    if not before or not now:
        return False
    cards, same = set(before[1:]), set(before[1:]) & set(now[1:])
    return before[0] != now[0] or bool(cards and now[1:] and not same)


def _seeds_in(other: Path, own: Path) -> set[Any]:
    """The seeds in another state directory. None if it is gone, or is this one by another path."""
    try:
        if os.path.samefile(other, own):
            return set()
        return set(seeds_of(StateReader(other)).values())
    except (OSError, StateError):
        return set()
