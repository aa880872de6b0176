"""The steps of a simulation, and how they are chosen.

Commands come from the action table of the checkout under test. A field gets its values from
`_VALUES` by its name, or else from its type, so a new action needs no entry here.
"""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

from tests.lifecycle.hosts import OWNER, RIVAL
from tests.lifecycle.lab import DESTINATIONS, DISKS, Lab, View
from tests.lifecycle.processes import Json

DISK_NAMES = ("quorum", "data", "logs", "copy")
SNAPSHOT_NAMES = ("monday", "tuesday", "friday")
TARGET = "lab"


@dataclass(frozen=True)
class Command:
    """An action with its fields. A `folder` that ends in `/#N` means the Nth newest backup."""

    action: str
    fields: Json = field(default_factory=dict)
    as_root: bool = False

    @property
    def disks(self) -> list[str]:
        """The names of the disks that the command refers to."""
        value = self.fields.get("disks") or self.fields.get("disk") or []
        return [value] if isinstance(value, str) else [*value]


@dataclass(frozen=True)
class Step:
    """A call of `kind` in `Simulation`, `rebuilds` or `cycles`. It can be replayed in any state."""

    kind: str
    arguments: tuple[Any, ...] = ()


# Actions that move data are chosen more often than the others, whose weight is 1.
_WEIGHTS = {
    "snapshot": 14, "restore": 8, "delete-snapshot": 10, "clone": 6, "grow": 8,
    "backup": 14, "restore-disk": 10, "delete-backup": 5, "create-disk": 5, "attach": 4,
    "detach": 4, "delete-image": 3, "describe": 2, "rename": 2, "map": 2,
    "reload": 2, "add-backup-job": 2, "add-snapshot-job": 4, "run-backup-job": 10,
    "validate": 0.2,
}  # fmt: skip
# These tell the server to misread an image, or ask for a secret on standard input.
_OMITTED = {("attach", "format"), ("attach", "ignore_children"), ("change-target", "mutual_chap")}


class Chooser:
    """Chooses steps that mostly make sense in the current state."""

    def __init__(self, random: Random, lab: Lab) -> None:
        self._random, self._lab = random, lab
        self._view: View
        self._disk = ""  # the commands of a step prefer the same disk, so that they conflict

    def step(self, view: View) -> Step:
        random, self._view = self._random, view
        self._disk = self._mostly([*view.disks], DISK_NAMES, 0.97)
        if view.status is None and random.random() < 0.25:
            return Step("start")
        point = random.randint(1, random.choice((6, 12, 30)))
        extent = (random.random(), random.choice((1, 8, 300, 1024, 2048)))
        drive = random.choice(("data", "data", "vault"))
        steps: list[tuple[float, Callable[[], Step]]] = [
            (28, lambda: Step("run", (self._command(), random.random() < 0.5))),
            (20, lambda: Step("run_pair", (self._command(), self._command(), point))),
            (4, lambda: Step("interrupt", (self._command(), "SIGINT", point))),
            (4, lambda: Step("interrupt", (self._command(), "SIGKILL", point))),
            (4, lambda: Step("kill_server_during", (self._command(), (point + 1) // 2))),
            (self._weight("delete-snapshot") / 2, lambda: self._cancellation(point)),
            (16, lambda: Step("write", (self._disk, *extent))),
            (3, lambda: Step("trim", (self._disk, *extent))),
            (3, lambda: Step("reserve", (self._disk,))),
            (2, lambda: Step("log_out")),
            (5, lambda: Step("fill", (drive, random.choice((0, 0, 1, 3, 5, 8, 12, 16, 20))))),
            (5, lambda: Step("make_room")),
            (3, lambda: Step("restart", (random.choice(("SIGTERM", "SIGKILL")),))),
            (2, lambda: Step("stop")),
            (0.6, lambda: Step("lose_volume")),
            (0.6, lambda: Step("lose_disk", (self._disk,))),
            (0.6, lambda: Step("lose_state")),
            (0.6, lambda: Step("lose_server", (random.random() < 0.5,))),
        ]
        return random.choices([make for _, make in steps], [weight for weight, _ in steps])[0]()

    def _cancellation(self, point: int) -> Step:
        return Step("cancel_deletion", (self._command("delete-snapshot"), (point + 1) // 2))

    def _mostly(self, likely: Sequence[Any], others: Sequence[Any], share: float = 0.9) -> Any:
        return self._random.choice(likely if likely and self._random.random() < share else others)

    def _weight(self, action: str) -> float:
        view = self._view
        lacks = {
            "restore": not self._snapshots(),
            "delete-snapshot": not self._snapshots(),
            "restore-disk": not view.backups,
            "delete-backup": not view.backups,
            "delete-image": not view.listing["detached"],
            "rename": view.status is not None,
        }.get(action, "job" in action and not action.startswith("add-") and not self._jobs(action))
        return _WEIGHTS.get(action, 1) / (8 if lacks else 1)

    def _jobs(self, action: str) -> list[str]:
        # A backup job starts Python, which an unprivileged user may be unable to read.
        is_impossible = self._lab.layout.user and action.startswith("run-")
        return [*self._view.snapshot_jobs, *(() if is_impossible else self._view.jobs)]

    def _command(self, action: str = "") -> Command:
        random, actions = self._random, self._lab.launcher.actions
        names = sorted(actions)
        action = action or random.choices(names, [*map(self._weight, names)])[0]
        fields = {}
        for name, kind in actions[action].items():
            share = _SHARES.get(name, 0.25)
            if not kind["required"] and (random.random() > share or (action, name) in _OMITTED):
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
        return Command(action, fields, as_root=random.random() < 0.5)

    def _snapshots(self) -> list[str]:
        return [one["name"] for one in self._view.disks.get(self._disk, {}).get("snapshots", ())]

    def _some_disk(self, action: str) -> str:
        if action != "attach":
            return self._mostly([self._disk], DISK_NAMES)
        used = {disk["path"] for disk in self._view.disks.values()}
        detached = [file.name for file in self._view.images if str(file) not in used]
        return f"{DISKS}/{self._mostly(detached, ('logs.vhdx', 'copy.img', 'data.vhd'))}"

    def _some_disks(self, action: str) -> list[str]:
        return sorted({self._disk, self._mostly([self._disk], [*self._view.disks, "logs"], 0.7)})

    def _name(self, action: str) -> str:
        if "target" in action:
            return self._mostly(["spare"], [TARGET])
        if "job" in action:
            new = {"add-backup-job": "nightly", "add-snapshot-job": "regular"}.get(action)
            return new or self._mostly(self._jobs(action), ["unknown"])
        if action == "delete-image":
            self._disk = self._mostly(
                [one["name"] for one in self._view.listing["detached"]], DISK_NAMES
            )
            return self._disk
        return self._mostly([one for one in DISK_NAMES if one not in self._view.disks], DISK_NAMES)

    def _snapshot(self, action: str) -> str:
        unused = [name for name in SNAPSHOT_NAMES if name not in self._snapshots()]
        return self._mostly(unused if action == "snapshot" else self._snapshots(), SNAPSHOT_NAMES)

    def _folder(self, action: str) -> str:
        root = self._lab.root
        used = [os.path.relpath(path.parent, root) for path in self._view.backups]
        destination = self._mostly(used, DESTINATIONS, 0.8)
        is_single = action == "delete-backup" or (
            action in ("restore-disk", "verify-backups") and self._random.random() < 0.5
        )
        return f"{destination}/#{self._random.randrange(3)}" if is_single else destination

    def _target(self, action: str) -> str:
        if action in ("deny", "password"):  # hosts could no longer reach the disks
            return "spare"
        return self._mostly([TARGET], ["spare"])


def _one_of(*values: object) -> Callable[[Chooser, str], object]:
    return lambda chooser, action: chooser._random.choice(values)


_VALUES: dict[str, Callable[[Chooser, str], object]] = {
    "disk": Chooser._some_disk,
    "disks": Chooser._some_disks,
    "name": Chooser._name,
    "confirm": lambda chooser, action: chooser._disk,
    "snapshot": Chooser._snapshot,
    "folder": Chooser._folder,
    "target": Chooser._target,
    "size": _one_of("4MiB", "6MiB", "8MiB", "12MiB"),
    "keep": _one_of(1, 2, 3),
    # No job becomes due during a simulation.
    "time": lambda *_: time.strftime("%H:%M", time.localtime(time.time() + 3 * 3600)),
    "every": _one_of(6, 12),
    "description": _one_of("first", "second"),
    "initiator": _one_of(OWNER, RIVAL),
    "initiators": _one_of("*", OWNER),
    "allow": _one_of("*"),
    "address": _one_of("127.0.0.2"),  # the hosts connect to another one
}
# How often an optional field is given, if not in a quarter of the commands.
_SHARES = {
    "target": 0.97, "confirm": 0.95, "force": 0.75, "allow": 0.9, "keep": 0.6, "time": 1,
    "format": 0.6, "no_target": 0.05, "deny_all": 0.05, "full": 0.1, "connected": 0.5,
}  # fmt: skip
