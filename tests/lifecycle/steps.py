"""The steps of a simulation, and how they are chosen."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from random import Random
from typing import Any

from tests.lifecycle import (
    absences,
    disturbances,
    events,
    losses,
    power,
    resets,
)
from tests.lifecycle.commands import Command
from tests.lifecycle.effects import EFFECTS
from tests.lifecycle.lab import View
from tests.lifecycle.maintenance import BULK
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.values import DISK_NAMES, RISKY_SETTINGS, SPARE, TARGET, Values


class Step:
    """A call of a coroutine function with the simulation. It can be replayed in any state."""

    def __init__(self, function: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        self._function, self._arguments = function, arguments

    async def perform(self, life: Simulation) -> None:
        await self._function(life, *self._arguments)


Steps = Iterator[Step]
"""Each step is chosen only after the previous one was performed."""

NEVER_SUCCEED = {"accept-device": "the lab has no block devices"}
# These start another Python, or take seconds.
_EXPENSIVE = ("validate", "test-notification", "cancel-backup-job")
# The other actions write nothing, or only the config or the state in the same way as one of these.
_WRITE_FILES = {
    *("create-disk", "attach", "grow", "clone", "rename", "detach", "delete-image", "password"),
    *("snapshot", "restore", "change-snapshot", "delete-snapshot", "remove-notification"),
    *("backup", "verify-backups", "restore-disk", "delete-backup"),
}

# Actions that move data are chosen more often than the others, whose weight is 1.
_WEIGHTS = {
    "snapshot": 12, "restore": 8, "delete-snapshot": 14, "clone": 6, "grow": 8,
    "backup": 14, "restore-disk": 10, "delete-backup": 5, "create-disk": 3, "attach": 4,
    "detach": 4, "delete-image": 3, "rename": 2, "run-backup-job": 8,
    "add-notification": 0.2, "remove-notification": 0.2, "change-notification": 0.2,
    "change-disk": 3, "change-snapshot": 2, "change-disc": 0.4, "clear-lost-reservations": 0.4,
    **dict.fromkeys((*_EXPENSIVE, *NEVER_SUCCEED, "clear-lost-writes"), 0.2),
}  # fmt: skip
# What is chosen next to a command on the same disk, so that they conflict.
_RIVALS = ("snapshot", "restore", "delete-snapshot", "clone", "grow", "restore-disk", "detach")
_SURVEYED = (
    *("snapshot", "restore", "delete-snapshot", "delete-snapshot", "clone", "grow"),
    *("backup", "restore-disk", "delete-backup"),
)

# The disks to which an action applies, if not to all.
_FITS: dict[str, Callable[[View, str], object]] = {
    "restore": View.snapshots,
    "delete-snapshot": View.snapshots,
    "change-snapshot": View.snapshots,
    "map": lambda view, disk: not view.disks[disk]["luns"],
    "unmap": lambda view, disk: view.disks[disk]["luns"],
    "restore-disk": lambda view, disk: any(disk in one.images for one in view.backups.values()),
    "add-snapshot-job": lambda view, disk: view.disks[disk]["format"] != "raw",
}

Need = tuple[Callable[[View], object], "str | Step"]
"""A precondition, and the action or step that creates it."""


def _has_disk_for(action: str) -> Callable[[View], object]:
    return lambda view: any(_FITS[action](view, disk) for disk in view.disks)


def _spare(view: View, key: str, default: object = None) -> object:
    return (view.target(SPARE) or {}).get(key, default)


def _has_alert(kind: str) -> Callable[[View], object]:
    return lambda view: any(one["kind"] == kind for one in view.alerts)


_ADD_DVD_DRIVE = Command("attach", {"disk": "empty:", "cdrom": True, "target": TARGET})
_RUNNING: Need = (lambda view: view.status, Step(events.start))
_SPARE: Need = (lambda view: view.target(SPARE) is not None, "add-target")
_BACKUP: Need = (lambda view: view.backups, "backup")
_JOB: Need = (lambda view: view.jobs or view.snapshot_jobs, "add-snapshot-job")
_NOTIFICATION: Need = (lambda view: view.config.get("notifications"), "add-notification")
_ENABLED: Need = (lambda view: _spare(view, "enabled", True), "enable-target")
_CLOSED: Need = (lambda view: "*" not in _spare(view, "initiators", ()), "deny")
_DENIED = (_SPARE, _ENABLED, _CLOSED, _RUNNING, (lambda view: False, Step(events.knock)))
_NEEDS: dict[str, Sequence[Need]] = {
    "restore": [(_has_disk_for("restore"), "snapshot")],
    "delete-snapshot": [(_has_disk_for("delete-snapshot"), "snapshot")],
    "change-snapshot": [(_has_disk_for("change-snapshot"), "snapshot")],
    "change-disc": [(lambda view: view.dvd_drives, Step(Simulation.run, _ADD_DVD_DRIVE))],
    "change-notification": [_NOTIFICATION],
    "map": [(_has_disk_for("map"), "unmap")],
    "rename": [(lambda view: not view.status, Step(events.stop))],
    "delete-image": [
        (lambda view: any(not one["why_kept"] for one in view.listing["detached"]), "detach")
    ],
    "allow": [_SPARE],
    "admit": _DENIED,
    "dismiss": _DENIED,
    "dismiss-alert": [_RUNNING, (lambda view: False, Step(events.restart, "SIGKILL"))],
    "deny": [_SPARE, (lambda view: _spare(view, "initiators"), "allow")],
    "free": [_RUNNING, (lambda view: False, Step(events.reserve, "quorum"))],
    "password": [_SPARE],
    "add-target": [(lambda view: view.target(SPARE) is None, "remove-target")],
    "change-target": [_SPARE],
    "disable-target": [_SPARE],
    "enable-target": [_SPARE, (lambda view: not _spare(view, "enabled", True), "disable-target")],
    "remove-target": [_SPARE],
    "validate": [_RUNNING, (lambda view: False, Step(events.log_out))],
    "enable-portal": [
        (lambda view: "disabled_addresses" in view.config["server"], "disable-portal")
    ],
    "reload": [_RUNNING],
    "test-notification": [_NOTIFICATION, _RUNNING],
    "remove-notification": [_NOTIFICATION],
    "verify-backups": [_BACKUP],
    "restore-disk": [(_has_disk_for("restore-disk"), "backup")],
    "delete-backup": [_BACKUP],
    "forget-destination": [_BACKUP],
    "accept-destination": [
        _RUNNING,
        (lambda view: False, "backup"),
        (_has_alert("backup_destination_changed"), Step(events.swap_vault)),
    ],
    "change-backup-job": [_JOB],
    "run-backup-job": [_JOB, _RUNNING],
    "cancel-backup-job": [(lambda view: view.jobs, "add-backup-job"), _RUNNING],
    "remove-backup-job": [_JOB],
}
# These actions succeed only as a part of a longer step.
_STORIES = {
    "restore-server": Step(losses.lose_server, True),
    "restore-identity": Step(losses.lose_state),
    "clear-lost-reservations": Step(losses.lose_reservations),
    "validate": Step(events.validate_new_disk),
    "cancel-backup-job": Step(disturbances.cancel_job, "nightly"),
}


class Chooser:
    """Chooses steps that make sense in the current state, after creating their preconditions."""

    def __init__(self, random: Random, life: Simulation) -> None:
        self._random, self._life = random, life
        self._actions = sorted(life.lab.launcher.actions.keys() & EFFECTS.keys())

    def tour(self, *, is_quick: bool) -> Steps:
        """Make each action succeed, and cut the power after it."""
        omitted = {*NEVER_SUCCEED, "clear-lost-writes"}  # only a cluster has stale hosts
        actions = [one for one in self._actions if one not in omitted]
        actions = [one for one in actions if one in _WRITE_FILES or not is_quick]
        for action in self._random.sample(actions, len(actions)):
            for _ in range(4):
                yield from self._prepare(action)
                if self._random.random() < (0.6 if action in BULK else 0.1) and action != "rename":
                    yield Step(events.start)
                earlier = self._life.successes[action]
                command = self._values(action, is_careful=True).command(action)
                yield _STORIES.get(action) or Step(power.run_and_cut_power, command, False)
                if self._life.successes[action] > earlier:
                    break
        if not is_quick:
            for victim in resets.VICTIMS:
                yield Step(resets.interrupt_reset, self._values("").disk, victim, range(1, 60))
        yield Step(power.use_tools)
        for setting in RISKY_SETTINGS[: 2 if is_quick else None]:
            yield Step(events.try_setting, *setting, self._values("").disk)
        for image_format in ("raw",) if is_quick else ("raw", "vhd"):
            yield Step(events.reuse_flat_disk, image_format)
        for variant in (False,) if is_quick else (False, True):
            yield Step(absences.unplug_data, variant)
            yield Step(absences.unplug_destination, variant)

    def survey(self) -> Steps:
        """Run each action that moves data on a full drive, and next to a rival on its disk."""
        random = self._random
        for action in random.sample(_SURVEYED, len(_SURVEYED)):
            yield from self._prepare(action)
            values = self._values(action, is_careful=True)
            yield Step(events.write, values.disk, random.random(), 500)
            if action in BULK:
                command, leave_kib = values.command(action), random.randint(300, 900)
                yield Step(disturbances.run_squeezed, command, leave_kib, False)
            if action in _RIVALS:
                values = self._values(action, is_careful=True)
                pair = values.command(action), values.command(random.choice(("grow", "snapshot")))
                yield Step(disturbances.run_pair, *pair, random.randint(2, 4))

    def steps(self) -> Steps:
        """Yield random steps without end."""
        random, life = self._random, self._life
        while True:
            if life.view.status is None and random.random() < 0.3:
                yield Step(events.start)
            elif life.view.target(TARGET) is None:
                yield Step(Simulation.run, Command("add-target", {"name": TARGET, "allow": ["*"]}))
            elif len(life.view.disks) < 2 and random.random() < 0.5:
                yield self._careful_step("create-disk")
            elif random.random() < 0.62:
                yield from self._command_steps()
            else:
                yield self._event()

    def _weighted_action(self) -> str:
        return self._random.choices(self._actions, [_WEIGHTS.get(one, 1) for one in self._actions])[
            0
        ]

    def _values(self, action: str, *, is_careful: bool = False) -> Values:
        view, fits = self._life.view, _FITS.get(action, lambda *_: True)
        values = Values(self._random, self._life.lab, view, "", is_careful)
        disks = [one for one in view.disks if fits(view, one)]
        values.disk = values.mostly(disks, DISK_NAMES, 0.97)
        return values

    def _careful_step(self, action: str) -> Step:
        return Step(Simulation.run, self._values(action, is_careful=True).command(action))

    def _prepare(self, action: str) -> Steps:
        for is_met, remedy in _NEEDS.get(action, ()):
            if is_met(self._life.view):
                continue
            if isinstance(remedy, str):
                if remedy not in ("add-target", "remove-target"):  # each is the other's remedy
                    yield from self._prepare(remedy)
                remedy = self._careful_step(remedy)
            yield remedy

    def _command_steps(self) -> Steps:
        random, action = self._random, self._weighted_action()
        is_prepared = random.random() < 0.9
        if is_prepared:
            yield from self._prepare(action)
        if is_prepared and action in _STORIES and random.random() < 0.5:
            yield _STORIES[action]
            return
        values = self._values(action)
        command, previews = values.command(action), random.random() < 0.5
        is_rivaled = command.disks and random.random() < 0.6
        rival = values.command(random.choice(_RIVALS) if is_rivaled else self._weighted_action())
        point = random.randint(1, random.choice((5, 10, 25)))
        server_point, is_deletion = (point + 1) // 2, action == "delete-snapshot"
        leave_kib = int(300 * 3 ** random.uniform(0, random.choice((1, 4))))
        steps = [
            (26, Step(Simulation.run, command, previews)),
            (20, Step(disturbances.run_pair, command, rival, point)),
            (12 * (action in BULK), Step(disturbances.run_squeezed, command, leave_kib, previews)),
            (8, Step(power.run_and_cut_power, command, True)),
            (4, Step(disturbances.interrupt, command, "SIGINT", point)),
            (5, Step(disturbances.interrupt, command, "SIGKILL", point)),
            (5, Step(disturbances.kill_server_during, command, server_point)),
            (8 * is_deletion, Step(disturbances.cancel, command, server_point)),
        ]
        yield self._one_of(steps)

    def _event(self) -> Step:
        random, disk = self._random, self._values("").disk
        extent = (random.random(), random.choice((1, 8, 300, 700, 1200)))
        drive = random.choice(("data", "data", "extra", "vault"))
        parts = random.sample(losses.PARTS, random.choice((1, 2, 2, 3, 4)))
        reset = (random.choice(resets.VICTIMS), [random.randint(1, 16)])
        absent = (absences.unplug_data, absences.unplug_destination)
        return self._one_of(
            [
                (20, Step(events.write, disk, *extent)),
                (5, Step(events.trim, disk, *extent)),
                (2, Step(power.write_and_cut_power, disk, *extent)),
                (3, Step(events.reserve, disk)),
                (2, Step(resets.interrupt_reset, disk, *reset)),
                (2, Step(events.log_out)),
                (3, Step(events.fill, drive, random.choice((0, 0, 1, 3, 8, 20, 70)))),
                (6, Step(events.make_room)),
                (3, Step(events.restart, random.choice(("SIGTERM", "SIGKILL")))),
                (3, Step(events.try_setting, *random.choice(RISKY_SETTINGS), disk)),
                (2, Step(events.stop)),
                (1, Step(events.heed_alerts)),
                (1, Step(events.damage_backup, random.randrange(1000))),
                (0.3, Step(losses.lose_volume, random.randrange(1000))),
                (0.6, Step(losses.lose_disk, disk)),
                (2, Step(losses.lose_parts, parts, random.random() < 0.5)),
                *((0.7, Step(step, variant)) for step in absent for variant in (False, True)),
            ]
        )

    def _one_of(self, steps: Sequence[tuple[float, Step]]) -> Step:
        return self._random.choices([step for _, step in steps], [weight for weight, _ in steps])[0]
