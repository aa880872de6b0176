"""Steps in which the files of a served disk are deleted, moved, or replaced with a copy.

The model reads those files, so it cannot follow a lab that has lost some. Meanwhile, `Endangered`
checks what hosts read and what the server reports. After the rescue and a restart, the model
checks all commands of that period together.
"""

import os
import shlex
import shutil
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import tomlkit

from pyiscsi_target.storage.images.orphans import parents_of
from pyiscsi_target.storage.images.snapshot_marks import label_file
from tests.lifecycle import disturbances, events
from tests.lifecycle.commands import Command, Run
from tests.lifecycle.content import block_count, require_among, trimmed
from tests.lifecycle.drives import run
from tests.lifecycle.lab import View
from tests.lifecycle.maintenance import RESTORES
from tests.lifecycle.processes import Json, require
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.values import TARGET
from tests.lifecycle.workload import Disk

DELETED, TRASHED, RENAMED = LOSSES = "deleted", "trashed", "renamed"
COPIED = "replaced with a copy"
GIVE_UP_DATA = {"detach", *RESTORES}

_NAMED_FILES = 3  # an alert only counts the others
_KEPT = "data that the server can read is lost only by a step that says so"
_RESCUED = "the printed rescue works, and survives a restart"

Meanwhile = Sequence[Callable[[Simulation], Awaitable[None]]]


class Endangered(Simulation):
    """A simulation while its server has the only copy of some files."""

    def __init__(self, life: Simulation, lost: Mapping[str, set[Path]]) -> None:
        vars(self).update(vars(life))
        self.lost = dict(lost)
        """The lost files of each disk, until a command gives up its data."""
        self.runs: list[Run] = []

    async def check(self, runs: Sequence[Run] = (), view: View | None = None) -> None:
        self.view = view or await self.lab.view()
        self.runs += runs
        # A detached disk cannot be restored to a snapshot, so if that has succeeded, it has
        # preceded a concurrent detach.
        restores = [one for one in runs if one.action == "restore" and one.succeeded]
        others = [one for one in runs if one not in restores]
        for one in filter(_may_have_given_up_data, [*restores, *others]):
            self._give_up(one)
        for name, files in self.lost.items():
            await self._require_data(name)
            text = " ".join(alert["text"] for alert in self._alerts() if alert["disk"] == name)
            # A refused restore advises a rescue, which puts the files back.
            named = [file for file in files if str(file) in text or file.exists()]
            is_named = len(named) >= min(len(files), _NAMED_FILES)
            require(is_named, "a lost file raises an alert", (name, files, text))

    async def disks_in_use(self, commands: Sequence[Command]) -> list[Disk]:
        restored = {name for one in commands if one.action == "restore-disk" for name in one.disks}
        for name in restored & self.lost.keys():
            if Path(self.view.disks[name]["path"]) in self.lost[name]:
                return []  # recreating a lost image closes the sessions of its targets
        return await super().disks_in_use(commands)

    def _give_up(self, one: Run) -> None:
        for name in (*one.command.disks, *one.result.get("disks", ())):
            files = self.lost.pop(name, None)
            if files and one.action == "detach" and one.succeeded:
                warnings = " ".join(one.result["warnings"])
                require(any(str(file) in warnings for file in files), _KEPT, one.command)

    async def _require_data(self, name: str) -> None:
        served = self.view.served[name]
        require(served["ready"], _KEPT, (name, served["problem"]))
        if disk := await self.workload.disk(self.view, name):
            found = trimmed(await disk.unit.read(0, block_count(served["size_bytes"])))
            require_among(found, disk.image.possible, _KEPT, name)

    def _alerts(self) -> list[Json]:
        return [alert for alert in self.view.alerts if alert["kind"] == "disk_file_lost"]

    async def perform(self, steps: Meanwhile) -> None:
        """Perform the steps, until one gives up data. Only the model can tell what remains."""
        for step in steps:
            histories = {image: set(image.history) for image in self.model.images.values()}
            await step(self)
            for image, history in histories.items():
                image.history |= history
            if any(map(_may_have_given_up_data, self.runs)):
                return

    async def rescue(self, disk: str, interrupt_at: int, originals: Mapping[Path, int]) -> None:
        """Interrupt a rescue, write, paste the command of each alert, and then repeat it."""
        if interrupt_at and not any(map(_may_have_given_up_data, self.runs)):
            await events.log_out(self)
            self.lost = {name: set() for name in self.lost}  # some files may return
            if not (await disturbances.cancel(self, Command("rescue", {}), interrupt_at)).succeeded:
                self.successes["(a rescue is interrupted)"] += 1
            await self.check()
            await self.perform([lambda it: events.write(it, disk, 0.6, 8)])
        self.view = await self.lab.view()
        while alerts := self._alerts():
            alert = alerts[0]
            require(alert["command"], _RESCUED, alert)
            if "Shut down the initiators" in alert["remedy"]:
                await events.log_out(self)
            self.log(f"sudo {alert['command']}")
            process = await self.lab.start(shlex.split(alert["command"])[1:], user=0)
            await self.lab.finish(process)
            self.view = await self.lab.view()
            if process.status and any(drive.is_filled for drive in self.lab.drives.values()):
                self.log(f"  # exits {process.status}: {process.stderr.strip()}")
                self.successes["(a rescue is refused on a full drive)"] += 1
                require(self._alerts(), "a failed rescue keeps its alert", process.stderr)
                self.make_room()
                self.view = await self.lab.view()
                continue
            if "must stay free" in process.stderr:
                await self._copy_into_reserve(originals)
            else:
                require(not process.status, _RESCUED, process.stderr)
            left = [one["text"] for one in self._alerts() if one["disk"] == alert["disk"]]
            require(not left, _RESCUED, left)
        again = await self.finish(await self.start(Command("rescue", {})))
        require(again.succeeded and not again.result["files"], _RESCUED, again.process.stdout)

    async def _copy_into_reserve(self, originals: Mapping[Path, int]) -> None:
        """Put the files back by hand, because the lab's own disks have filled their small drive."""
        self.successes["(a rescue does not fit)"] += 1
        await events.log_out(self)
        for file, descriptor in originals.items():
            if not file.exists():
                self.log(f"# {file} is copied back by hand")
                run("cp", "-p", f"/proc/{os.getpid()}/fd/{descriptor}", file)
        await self.finish(await self.start(Command("reload", {"force": True})))
        self.view = await self.lab.view()


def _may_have_given_up_data(one: Run) -> bool:
    is_copy = one.action == "restore-disk" and one.fields.get("as_copy")
    return one.action in GIVE_UP_DATA and one.may_have_acted and not is_copy


def _open_chains(view: View) -> dict[str, list[Path]]:
    """Return the image and the parents of each disk that the server has open."""
    images = {name: Path(view.disks[name]["path"]) for name in view.served}
    return {
        name: [image] if view.disks[name]["format"] == "raw" else [image, *parents_of(image)]
        for name, image in images.items()
        if view.served[name]["ready"] and view.served[name]["io_route"]  # an offline disk has none
    }


def _replace_with_copy(life: Simulation, file: Path) -> None:
    """Do as a sync tool does. The copy has a new inode and a new time."""
    life.log(f"# {file} is {COPIED}")
    copy = file.with_name("copy")
    run("cp", "--preserve=mode,ownership", "--sparse=always", file, copy)
    copy.replace(file)


async def copy_parent(life: Simulation, disk: str, depth: int) -> None:
    """Replace a parent with a copy, which later steps must treat like the original."""
    life.make_room()
    await events.start(life)
    if parents := _open_chains(life.view).get(disk, [])[1:]:
        _replace_with_copy(life, parents[depth % len(parents)])
        life.successes["(a parent is replaced with a copy)"] += 1
        await life.check()


async def refuse_to_stop(life: Endangered) -> None:
    life.log("pyiscsi-target stop --dry-run")
    stop = await life.lab.start(["stop", str(life.lab.config), "--dry-run"])
    await life.lab.finish(stop)
    require(stop.status == 1, _KEPT, "`stop --dry-run` has no objection")


async def reload_wrong_path(life: Endangered, disk: str) -> None:
    """Mistype a disk's path in the config, reload it, and undo the edit."""
    life.make_room()
    life.log(f'# the path of disk "{disk}" is mistyped, and corrected after a reload')
    document = tomlkit.parse(original := life.lab.config.read_text())
    path = Path(document["disks"][disk]["path"])
    document["disks"][disk]["path"] = str(path.with_stem("typo"))
    life.lab.config.write_text(tomlkit.dumps(document))
    reload = await life.finish(await life.start(Command("reload", {"force": True})))
    life.lab.config.write_text(original)
    require(not reload.succeeded, _KEPT, reload.process.stdout)
    await life.check()


async def lose_files(
    life: Simulation,
    disk: str,
    fates: Mapping[int, str],
    meanwhile: Meanwhile,
    signal: str,
    interrupt_at: int = 0,
) -> None:
    """Lose files of a disk, perform some steps, follow the alerts, and restart with `signal`.

    `fates` is indexed by the position in the chain, which starts with the image and wraps around.
    A first rescue gets Ctrl-C before the server's effect number `interrupt_at`, unless that is 0.
    """
    life.make_room()
    await events.start(life)
    await life.check()
    chains = _open_chains(life.view)
    if (chain := chains.get(disk)) is None:
        return
    fate_of = {chain[depth % len(chain)]: fate for depth, fate in fates.items()}
    if fate_of.get(chain[0]) == COPIED:  # that would be a deliberate replacement
        fate_of[chain[0]] = DELETED
    files = {file for file, fate in fate_of.items() if fate != COPIED}
    if not files:
        return
    lost = {name: files & {*its} for name, its in chains.items() if files & {*its}}
    endangered = Endangered(life, lost)
    with ExitStack() as stack:
        # Once a snapshot has been given up, the next command may remove its label.
        kept = [*files, *filter(Path.exists, map(label_file, files))]
        originals = {file: stack.enter_context(file.open("rb")).fileno() for file in kept}
        life.lab.lost_files = files
        for file, fate in fate_of.items():
            _lose(life, file, fate)
        await endangered.check()
        await endangered.perform(meanwhile)
        await endangered.rescue(disk, interrupt_at, originals)
        life.make_room()
        if not any(map(_may_have_given_up_data, endangered.runs)):
            await endangered.perform([lambda it: events.write(it, disk, 0.3, 8)])
        await _restart(life, signal, lost, endangered.runs)
        await _tidy_up(life, originals)
    for path, image in life.model.images.items():
        image.checked = None
        image.is_foreign |= path in files
    life.model.timeline = []
    life.successes["(files of a served disk are lost)"] += 1
    await life.check(endangered.runs)
    if not (life.view.target(TARGET) or {}).get("enabled", True):
        await life.run(Command("enable-target", {"name": TARGET}))


def _lose(life: Simulation, file: Path, fate: str) -> None:
    if fate == COPIED:
        _replace_with_copy(life, file)
        return
    life.log(f"# {file} is {fate}")
    if fate == DELETED:
        file.unlink()
    elif fate == RENAMED:
        file.rename(_renamed(file))
    else:
        _trash_for(life, file).mkdir(exist_ok=True)
        file.rename(_trash_for(life, file) / f"{file.name} (1)")


def _renamed(file: Path) -> Path:
    return file.with_name(f"old {file.name}")


def _trash_for(life: Simulation, file: Path) -> Path:
    return life.lab.drive_of(file).path / ".Trash"


async def _restart(
    life: Simulation, signal: str, disks: Mapping[str, object], runs: Sequence[Run]
) -> None:
    """Check that the disks open without any file that the rescue has not brought back."""
    await life.stop_server(signal)
    life.lab.lost_files = set()
    await life.start_server()
    view = await life.lab.view()
    for one in runs:
        if one.action == "restore-disk" and one.may_have_acted and not one.succeeded:
            return  # the disk is not ready until the restore is repeated
    for name in view.served.keys() & disks:
        require(not view.served[name]["problem"], _RESCUED, (name, view.served[name]["problem"]))


async def _tidy_up(life: Simulation, originals: Mapping[Path, int]) -> None:
    """Remove the litter, and return the files that were given up, because the model has them."""
    for file in originals:
        for litter in (_renamed(file), *file.parent.glob(f"{file.name}.replacement*")):
            litter.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            shutil.rmtree(_trash_for(life, file))
    if missing := [file for file in originals if not file.exists()]:
        await life.stop_server()
        for file in missing:
            life.log(f"# {file} is found again")
            run("cp", "-p", f"/proc/{os.getpid()}/fd/{originals[file]}", file)
        await life.start_server()
