"""The rules for dry runs: they predict the result, and announce what is added and removed."""

import re

from tests.lifecycle.commands import Run
from tests.lifecycle.effects import config_changes
from tests.lifecycle.lab import View, short
from tests.lifecycle.processes import require

# Their dry runs only announce the work or, for `reload`, also fail for a problem of the machine.
_UNPREDICTABLE = {"validate", "reload", "run-backup-job", "test-notification", "verify-backups"}
_FACTS = ("disk", "disks", "path", "target", "lun", "format", "missing", "size_bytes", "backup")
_VERBS = {"added": "+", "removed": "-"}


def check_preview(before: View, preview: Run, run: Run, after: View, *, is_full: bool) -> None:
    """Compare a dry run with the real one. `is_full` means that a drive may run out of space."""
    if run.action in _UNPREDICTABLE:
        return
    details = preview.process.stderr + run.process.stderr
    if preview.succeeded and not run.succeeded:
        is_doubtful = is_full or "may need up to" in preview.process.stderr
        require(is_doubtful, "a dry run predicts a failure", details)
        return
    require(preview.succeeded == run.succeeded, "a dry run predicts a success", details)
    if not run.succeeded:
        return
    for key in (one for one in _FACTS if one in preview.result and one in run.result):
        facts = key, preview.result[key], run.result[key]
        require(facts[1] == facts[2], "a dry run predicts the facts", facts)
    if run.action != "rename":  # it is announced as a change
        announced, done = _announced(preview), _done(before, after)
        if run.action == "backup" and run.result["warnings"]:  # a damaged backup may keep another
            announced &= done
        require(announced == done, "a dry run lists what is added and removed", (announced, done))


def _announced(preview: Run) -> set[str]:
    found = set()
    for change in preview.result.get("changes", ()):
        sign, (kind, _, rest) = _VERBS.get(change["action"]), change["what"].partition(" ")
        if sign and kind in ("disk", "target"):
            found.add(f"{sign}{kind}s/{short(rest)}")
        elif sign and re.match(r"snapshot \S+ of disk |backup /", change["what"]):
            found.add(f"{sign}{change['what']}")
    return found


def _done(before: View, after: View) -> set[str]:
    found = {one for one in config_changes(before, after) if one[1:].startswith(("disks/", "targ"))}
    found |= {f"-backup {path}" for path in before.backups.keys() - after.backups.keys()}
    for disk in before.disks.keys() & after.disks.keys():
        old, new = before.snapshots(disk), after.snapshots(disk)
        found |= {f"{'-+'[one in new]}snapshot {one} of disk {disk}" for one in old.keys() ^ new}
    return found
