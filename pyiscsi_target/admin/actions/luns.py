"""LUNs for disks that a target gets."""

import logging
from pathlib import Path

from ...config.load import config_error
from ...config.model import Config
from ...server.identity.lun_history import known_luns
from ...state.store import StateReader
from ..control import ControlError, ask
from .context import Tell

_MAX_CHOSEN_LUN = 255  # Windows sees none above


def free_lun(
    config: Config, path: Path, target: str, disk: str, wanted: int | None, tell: Tell
) -> int:
    """The LUN for a disk of the target: the `wanted` one, or one that no host takes for another.

    Raises ConfigError. `path`: the config file.
    """
    taken = config.targets[target].luns
    for lun, its_disk in taken.items():
        if its_disk == disk:
            key = ("targets", target, "luns")
            raise config_error(path, key, f"has disk {disk} already, as LUN {lun}")
    if wanted is None:
        known = _seen_luns(config, target)
        others = {*taken, *(lun for lun, its_disk in known if its_disk != disk)}
        numbers = [lun for lun, its_disk in known if its_disk == disk] + [
            *range(_MAX_CHOSEN_LUN + 1)
        ]
        free = next((number for number in numbers if number not in others), None)
        if free is None:
            key = ("targets", target, "luns")
            message = f"has no free LUN up to {_MAX_CHOSEN_LUN}; use another --target, or --lun"
            raise config_error(path, key, message)
        return free
    if wanted in taken:
        message = f"is already disk {taken[wanted]!r}; choose another --lun"
        raise config_error(path, ("targets", target, "luns", str(wanted)), message)
    before = known_luns(target, StateReader(config.server.state_dir)).get(wanted, [])
    if before and disk not in before:
        tell(
            logging.WARNING,
            f"LUN {wanted} of {target} was disk {', '.join(before)}: hosts that used it must log"
            " out and in again before they use the new disk, or they may take it for the old one",
        )
    return wanted


def _seen_luns(config: Config, target: str) -> list[tuple[int, str]]:
    """LUNs at which hosts may know a disk, also one that was detached.

    A running server knows what its hosts have looked at. Without one, hosts that were connected may
    come back with every disk that the target had.
    """
    try:
        sessions = ask(config.server.state_dir, "status")["sessions"]
    except ControlError:
        stored = known_luns(target, StateReader(config.server.state_dir))
        return [(lun, name) for lun, names in stored.items() for name in names]
    luns = [lun for one in sessions if one["target"] == target for lun in one["known_luns"]]
    return [(one["lun"], one["disk"]) for one in luns]
