"""Chooses the fields of commands.

Actions come from the action table of the checkout under test. A field gets its values from
`_VALUES` by its name, or else from its type.
"""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from tests.lifecycle.commands import Command
from tests.lifecycle.hosts import OWNER, STRANGER
from tests.lifecycle.lab import DESTINATIONS, DISC, DISK_DIRECTORIES, DISKS, Lab, View
from tests.lifecycle.processes import Json
from tests.lifecycle.webhook import WEBHOOK_URL

DISK_NAMES = ("quorum", "data", "logs", "web", "copy", "temp", "scratch", "archive", "reports")
SNAPSHOT_NAMES = ("monday", "tuesday", "thursday", "friday")
TARGET, SPARE = "lab", "spare"
GOLDEN = f"{DISKS}/golden.vhdx"

# Hosts could no longer reach the disks if these were applied to their target.
_ONLY_FOR_SPARE = ("deny", "password", "allow", "admit")
# Notifications get only a URL, so that they go nowhere but to the simulation's own webhook.
_NOT_FOR_WEBHOOK = ("service", "security", "verify", "test_only")
_OMITTED = {
    # `_attachment` chooses the others. These would tell the server to misread an image.
    "attach": ("format", "ignore_children", "create", "kind", "size", "cdrom"),
    "change-target": ("mutual_chap", "initiator"),  # they need a second secret, or an entry
    "add-target": ("microsoft_iqn",),  # the model finds targets by the end of their IQNs
    "change-settings": ("discovery_mutual_chap",),
    "add-notification": _NOT_FOR_WEBHOOK,
    "change-notification": _NOT_FOR_WEBHOOK,
    "restore-disk": ("damaged",),  # the model does not predict what is lost
    "restore-server": ("damaged", "directory"),
}
# How often an optional field is given, if not in a quarter of the commands.
_SHARES = {
    "target": 0.97, "confirm": 0.95, "force": 0.75, "allow": 0.9, "keep": 0.7, "time": 1,
    "format": 0.6, "no_target": 0.05, "deny_all": 0.05, "full": 0.1, "connected": 0.5,
    "snapshots": 0.8, "set": 0.9, "url": 1, "disks": 1, "retention": 0.7,
    "with_reservations": 0.5, "alone": 0.3,
}  # fmt: skip
_SETTINGS = {
    "change-disk": (
        *("write_cache=false", "write_cache=true", "thin=false", "thin=true", "read_only=true"),
        *("multi_writer=true", "max_iops=50000", "space_warning=0", "physical_block_size=4096"),
    ),
    "change-target": ("queue_depth=16", "max_sessions=64", "immediate_data=false"),
    "change-settings": ("poll_us=0", "max_connections_per_address=256"),
}
# Depending on the hosts that are connected, these may prevent their next login or write.
RISKY_SETTINGS = (
    ("change-target", "header_digest=required"),
    ("change-target", "data_digest=off"),
    ("change-target", "max_sessions=1"),
    ("change-target", "max_burst_length=4096"),
    ("change-settings", "max_connections=1"),
    ("change-settings", "max_connections_per_address=2"),
    ("change-disk", "space_limit=100"),
)


def time_of_jobs() -> str:
    """Return a time at which no job becomes due during a simulation."""
    return time.strftime("%H:%M", time.localtime(time.time() + 3 * 3600))


@dataclass
class Values:
    """Makes commands that mostly make sense in one state, and that prefer one disk."""

    random: Random
    lab: Lab
    view: View
    disk: str
    is_careful: bool = False
    """Whether to avoid the mistakes and the unusual options that make commands fail."""

    def command(self, action: str) -> Command:
        random, fields = self.random, {}
        for name, kind in self.lab.launcher.actions[action].items():
            share = _SHARES.get(name, 0.25)
            share = float(share > 0.5) if self.is_careful else share
            if not kind["required"] and (
                random.random() >= share or name in _OMITTED.get(action, ())
            ):
                continue
            if name in _VALUES:
                value = _VALUES[name](self, action)
            elif kind["choices"]:
                value = True if True in kind["choices"] else random.choice(kind["choices"])
            elif kind["required"]:
                value = 1 if kind["is_number"] else "unknown"
            else:
                continue
            fields[name] = [value] if kind["is_list"] and not isinstance(value, list) else value
        if action in _FINISHERS:
            fields = _FINISHERS[action](self, fields)
        if fields.get("no_target"):
            fields.pop("target", None)
        return Command(action, fields, as_root=random.random() < 0.5)

    def mostly(self, likely: Sequence[Any], others: Sequence[Any], share: float = 0.93) -> Any:
        is_likely = likely and (self.is_careful or self.random.random() < share)
        return self.random.choice(likely if is_likely else others)

    def _disc(self, fields: Json) -> Json:
        change = self.random.choice(({"eject": True}, {"image": DISC}))
        return {"disk": self.mostly([*self.view.dvd_drives], DISK_NAMES), **change}

    def _job_subjects(self, fields: Json) -> Json:
        """Give a snapshot job disks or a target, but rarely both."""
        if self.is_careful or self.random.random() < 0.8:
            return {key: value for key, value in fields.items() if key != "target"}
        return {key: value for key, value in fields.items() if key not in ("disk", "disks")}

    def _attachment(self) -> Json:
        """Return the fields that attach a detached image, or create one."""
        random, root = self.random, self.lab.root
        used = {root / GOLDEN, *(Path(disk["path"]) for disk in self.view.disks.values())}
        detached = [os.path.relpath(file, root) for file in self.view.images if file not in used]
        if detached and random.random() < 0.6:
            return {"disk": random.choice(detached)}
        path = f"{random.choice(DISK_DIRECTORIES)}/{self._name('attach')}"
        kinds = [
            {"disk": f"{path}.img", "size": "6MiB"},
            {"disk": f"{path}.vhd", "size": "12MiB", "create": True, "kind": "fixed"},
            {"disk": f"{path}.vhdx", "size": "40MiB", "create": True, "block_size": "1MiB"},
            {"disk": f"{path}.vhdx", "size": "8MiB", "create": True, "sector_size": 4096},
            {"disk": f"{path}.vhdx", "size": "8MiB", "create": True, "physical_sector_size": 512},
        ]
        if root / GOLDEN in self.view.files:
            kinds.append(
                {"disk": f"{DISKS}/{Path(path).name}.vhdx", "create": True, "parent": GOLDEN}
            )
        return random.choice(kinds)

    def _disks(self, action: str) -> list[str]:
        group = [*(self.view.target(TARGET) or {}).get("luns", {}).values()]
        if action in ("snapshot", "restore", "restore-disk") and self.random.random() < 0.4:
            return sorted({self.disk, *self.view.disks.keys() & group})
        if action == "restore-disk":
            return sorted({self.disk, self.mostly([self.disk], [*self.view.disks, "logs"], 0.6)})
        snapshots = self.view.snapshots(self.disk).keys()
        is_new = action in ("snapshot", "add-snapshot-job")
        others = [
            one for one in self.view.disks if is_new or snapshots <= self.view.snapshots(one).keys()
        ]
        return sorted({self.disk, self.mostly([self.disk], [*others, "logs"], 0.6)})

    def jobs(self, action: str) -> list[str]:
        # A backup job starts Python, which an unprivileged user may be unable to read.
        is_impossible = self.lab.layout.user and action.startswith("run-")
        return [*self.view.snapshot_jobs, *(() if is_impossible else self.view.jobs)]

    def _name(self, action: str) -> str:
        if "target" in action:
            return self.mostly([SPARE], [TARGET])
        if "notification" in action:
            return "admins"
        if action in ("add-backup-job", "add-snapshot-job"):
            names = ("nightly",) if "backup" in action else ("regular", "often")
            return self.mostly([one for one in names if one not in self.jobs("")], names)
        if "job" in action:
            return self.mostly(self.jobs(action), ["unknown"])
        if action == "delete-image":
            detached = self.view.listing["detached"]
            names = [one["name"] for one in detached if not (self.is_careful and one["why_kept"])]
            self.disk = self.mostly(names, DISK_NAMES)
            return self.disk
        used = {*self.view.disks, *(file.stem for file in self.view.images if self.is_careful)}
        return self.mostly([one for one in DISK_NAMES if one not in used], DISK_NAMES)

    def _snapshot(self, action: str) -> str:
        existing = [*self.view.snapshots(self.disk)]
        unused = [name for name in SNAPSHOT_NAMES if name not in existing]
        return self.mostly(unused if action == "snapshot" else existing, SNAPSHOT_NAMES)

    def _folder(self, action: str) -> str:
        used = [os.path.relpath(path.parent, self.lab.root) for path in self.view.backups]
        destination = self.mostly(used or DESTINATIONS[:1], DESTINATIONS, 0.8)
        is_single = action == "delete-backup" or (
            action in ("restore-disk", "verify-backups") and self.random.random() < 0.5
        )
        return f"{destination}/#{self.random.randrange(3)}" if is_single else destination

    def _target(self, action: str) -> str:
        return SPARE if action in _ONLY_FOR_SPARE else self.mostly([TARGET], [SPARE])

    def _initiator(self, action: str) -> str:
        rules = (self.view.target(SPARE) or {}).get("initiators", ())
        likely = {"deny": rules, "free": [OWNER]}.get(action, [STRANGER])
        return self.mostly(likely, (OWNER, STRANGER))

    def _size(self, action: str) -> str:
        sizes = [4, 6, 8, 12, *([40, 72] if self.random.random() < 0.3 else ())]
        current_bytes = self.view.disks.get(self.disk, {}).get("size_bytes") or 0
        larger = [mib for mib in (*sizes, 80) if mib << 20 > current_bytes][:2]
        return f"{self.mostly(larger if action == 'grow' else sizes[:4], sizes, 0.6)}MiB"


def _one_of(*values: object) -> Callable[[Values, str], object]:
    return lambda chooser, action: chooser.random.choice(values)


_VALUES: dict[str, Callable[[Values, str], object]] = {
    "disk": lambda values, action: values.mostly([values.disk], DISK_NAMES),
    "disks": Values._disks,
    "name": Values._name,
    "confirm": lambda values, action: values.mostly([values.disk], DISK_NAMES),
    "snapshot": Values._snapshot,
    "folder": Values._folder,
    "target": Values._target,
    "initiator": Values._initiator,
    "size": Values._size,
    "directory": _one_of(*DISK_DIRECTORIES),
    "alert": _one_of("crash"),
    "keep": _one_of(1, 2, 3),
    "retention": lambda values, action: values.mostly(["keep"], ["expire"], 0.7),
    "check_every": _one_of(0),
    "time": lambda *_: time_of_jobs(),
    "every": _one_of(6, 12),
    "description": _one_of("first", "second"),
    "initiators": _one_of("*", OWNER),
    "allow": _one_of("*"),
    "address": _one_of("127.0.0.2"),  # the hosts connect to another one
    "url": _one_of(f"{WEBHOOK_URL}/1", f"{WEBHOOK_URL}/2"),
    "set": lambda values, action: values.random.choice(_SETTINGS[action]),
    "reset": lambda values, action: values.random.choice(_SETTINGS[action]).partition("=")[0],
}
# For actions whose fields depend on each other.
_FINISHERS: dict[str, Callable[[Values, Json], Json]] = {
    "attach": lambda values, fields: fields | values._attachment(),
    "change-disc": Values._disc,
    "add-snapshot-job": Values._job_subjects,
    "change-backup-job": Values._job_subjects,
}
