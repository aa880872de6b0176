"""Which disks hosts have seen at the LUNs of the targets.

Hosts that are connected when the server stops come back by themselves, and go on with the disks
that they know. They might write to the wrong one if its LUN has another disk by then. So a LUN
keeps its last disk here, also when that has left the config: `disk attach` chooses another LUN, and
hosts are told if a config exchanges the disk all the same.
"""

import logging
from collections.abc import Collection, Iterable, Mapping

from ...config.model import Config, TargetConfig
from ...log import log_event
from ...state.store import StateError, StateReader, StateStore

_DOCUMENT = "luns"  # versions that do not know it leave it alone

LunDisks = Mapping[int, Collection[str]]
"""The names of the disks by LUN. Several, if initiators have different LUN maps."""

_log = logging.getLogger(__name__)


def known_luns(target: str, state: StateReader) -> LunDisks:
    """The disks that each LUN of the target had last. Blocking. Raises StateError."""
    return _stored(state).get(target, {})


def remember_luns(config: Config, state: StateStore) -> Mapping[str, LunDisks]:
    """Store which disks the LUNs have now. Blocking. Raises StateError.

    Returns the disks at LUNs that had others before, by target, and logs them.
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
            name: {str(lun): disks for lun, disks in its.items()} for name, its in luns.items()
        }
        state.save(_DOCUMENT, {"targets": document})
    return exchanged


def _luns_of(target: TargetConfig) -> dict[int, list[str]]:
    maps: Iterable[Mapping[int, str]] = (
        target.luns,
        *(rule.luns for rule in target.initiators if rule.luns is not None),
    )
    disks: dict[int, set[str]] = {}
    for one in maps:
        for lun, disk in one.items():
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
            hint="hosts that used the old disk here must log out and in again before they use the"
            " new one",
        )


def _stored(state: StateReader) -> dict[str, dict[int, list[str]]]:
    document = state.load(_DOCUMENT) or {"targets": {}}
    try:
        return {
            name: {int(lun): list(map(str, disks)) for lun, disks in luns.items()}
            for name, luns in document["targets"].items()
        }
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise StateError(f"the document {_DOCUMENT!r} is invalid: {error!r}") from error
