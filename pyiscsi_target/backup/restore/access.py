"""Keeps an older backup from silently bringing back older access. All functions block."""

from contextlib import suppress

from ...config.model import TargetConfig
from ...util.errors import ExpectedError, Undecided
from ..catalog import Search
from ..destination import Backup
from ..verification import Inform
from .saved_config import SavedConfig, newest_config


def require_readable_successors(backup: Backup, search: Search) -> None:
    """Raise ExpectedError if something unread in a backup's destination may have a newer config."""
    for why in search.unread_after(backup):
        raise ExpectedError(
            "Cannot restore, because a later backup may have newer access rules or CHAP secrets,"
            f" and cannot be read: {why.removesuffix('.')}. Try again when it can be read. If it is"
            f" lost, move it out of {backup.path.parent}, and check the access after the restore."
        )


def require_newest_access(backup: Backup, search: Search, inform: Inform) -> None:
    """Raise ExpectedError if a later backup next to this one has other targets or secrets."""
    require_readable_successors(backup, search)
    if not (later := _later(backup, search)):
        return
    newest = newest_config([*later, backup], inform)
    if newest.access() != SavedConfig.of(backup).access():
        raise Undecided(
            f"Cannot restore, because {backup.path} would bring back targets, access rules or"
            f" CHAP secrets that differ from the newer ones in {newest.backup.path}.",
            "To restore the older disks with the newer config, use `backups restore-server`. To"
            " restore one of these backups as it is, specify its path.",
        )


def unprotected_targets(backup: Backup, search: Search) -> dict[str, str]:
    """Return the targets of a backup that a later one may protect with CHAP, each with why."""
    found: dict[str, str] = {}
    if not (_later(backup, search) or search.unread_after(backup)):
        return found
    saved = SavedConfig.of(backup)
    for why in search.unread_after(backup):
        for name, target in saved.config.targets.items():
            if _without_chap(target):
                found[name] = f"a later backup, which may require CHAP, cannot be read ({why})"
    for later in _later(backup, search):
        with suppress(ExpectedError):  # its config is invalid
            newer = SavedConfig.of(later)
            for name, target in saved.config.targets.items():
                if any(_has_more_chap(other, target) for other in saved.targets_in(newer, name)):
                    found.setdefault(name, f"it requires CHAP in the later backup {later.path}")
    return found


def _later(backup: Backup, search: Search) -> list[Backup]:
    return [other for other in search.backups if other.path.name > backup.path.name]


def _has_more_chap(newer: TargetConfig, older: TargetConfig) -> bool:
    if not _has_chap(newer):
        return False
    return not (_has_chap(older) and _without_chap(older) <= _without_chap(newer))


def _has_chap(target: TargetConfig) -> bool:
    return bool(target.chap) or any(rule.chap for rule in target.initiators)


def _without_chap(target: TargetConfig) -> set[str]:
    """Return the rules whose initiators need no secret."""
    return {str(rule) for rule in target.initiators if not (rule.chap or target.chap)}
