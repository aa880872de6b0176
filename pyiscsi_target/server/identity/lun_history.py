"""Records which disk was last served at each LUN of each target.

Initiators reconnect automatically after a restart and keep using the disks they know. If a LUN maps
to a different disk by then, they could write to the wrong one. The last disk of each LUN is
therefore remembered, even after it has left the config: `disk attach` chooses another LUN, and
initiators are notified if a config remaps the LUN anyway.
"""

import logging
from collections.abc import Collection, Iterable, Mapping

from ...config.model import Config, TargetConfig
from ...log import log_event
from ...state.store import StateError, StateReader, StateStore

_DOCUMENT = "luns"

LunDisks = Mapping[int, Collection[str]]
"""Disk names by LUN. A LUN has several if initiators have different LUN maps."""

_log = logging.getLogger(__name__)


def known_luns(target: str, state: StateReader) -> LunDisks:
    """Return the disks last served at each LUN of the target. Blocking. Raises StateError."""
    return _stored(state).get(target, {})


def remember_luns(config: Config, state: StateStore) -> Mapping[str, LunDisks]:
    """Record the current LUN mapping. Blocking. Raises StateError.

    Logs the LUNs that have been remapped, and returns their new disks by target.
    """
    stored = _stored(state)
    exchanged: dict[str, LunDisks] = {}
    luns = dict(stored)
    for name, target in config.targets.items():
        before, now = stored.get(name, {}), _luns_of(target)
        luns[name] = {**before, **now}
        others = {
            lun: new
            for lun, disks in now.items()
            if lun in before and (new := [disk for disk in disks if disk not in before[lun]])
        }
        if others:
            exchanged[name] = others
            _log_exchanged(name, before, others)
    if luns != stored:
        document = {
            name: {str(lun): disks for lun, disks in target_luns.items()}
            for name, target_luns in luns.items()
        }
        state.save(_DOCUMENT, {"targets": document})
    return exchanged


def _luns_of(target: TargetConfig) -> dict[int, list[str]]:
    maps: Iterable[Mapping[int, str]] = (
        target.luns,
        *(rule.luns for rule in target.initiators if rule.luns is not None),
    )
    disks: dict[int, set[str]] = {}
    for lun_map in maps:
        for lun, disk in lun_map.items():
            disks.setdefault(lun, set()).add(disk)
    return {lun: sorted(names) for lun, names in disks.items()}


def _log_exchanged(target: str, before: LunDisks, now: LunDisks) -> None:
    for lun, disks in now.items():
        log_event(
            _log,
            logging.WARNING,
            "lun_exchanged",
            target=target,
            lun=lun,
            disk=", ".join(disks),
            before=", ".join(before[lun]),
            hint="initiators that used the old disk at this LUN must log out and in again before"
            " they use the new one",
        )


def _stored(state: StateReader) -> dict[str, dict[int, list[str]]]:
    document = state.load(_DOCUMENT) or {"targets": {}}
    try:
        return {
            name: {int(lun): list(map(str, disks)) for lun, disks in luns.items()}
            for name, luns in document["targets"].items()
        }
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise StateError(f'the state document "{_DOCUMENT}" is invalid: {error!r}') from error
