"""Steps in which a lab loses something and recovers it, or is emptied and built again."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from pyiscsi_target.backup.destination import REMOVED, UNFINISHED
from tests.lifecycle.lab import DESTINATIONS, DISKS
from tests.lifecycle.processes import require
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.steps import Command

_VAULT = DESTINATIONS[0]


async def _back_up(life: Simulation) -> dict[str, tuple[object, ...]]:
    """Make a backup, and return what a recovery must bring back, or nothing if that fails."""
    await life.make_room()
    await life.start()
    run = await life.run(Command("backup", {"folder": _VAULT, "format": "vhdx"}))
    return {name: _facts(life, name) for name in life.view.disks} if run.succeeded else {}


def _facts(life: Simulation, name: str) -> tuple[object, ...]:
    disk = life.view.disks[name]
    return disk["wwn"], disk["size_bytes"], Path(disk["path"]).suffix, disk["luns"]


async def _recover(life: Simulation, expected: dict[str, tuple[object, ...]], command: Command):
    """Run a command that must bring back these disks, unless the drive is too small for them."""
    run = await life.run(command, previews=True)
    if "not enough space" not in run.process.stderr:
        require(run.succeeded, f"`{command.action}` works", run.process.stderr)
        found = {name: _facts(life, name) for name in expected if name in life.view.disks}
        require(found == expected, "a recovery brings the disks back", (expected, found))


async def lose_disk(life: Simulation, name: str) -> None:
    """Delete a disk, and restore it from a backup."""
    if name not in (before := await _back_up(life)):
        return
    if (await life.run(Command("detach", {"disk": name, "force": True}))).succeeded:
        await life.run(Command("delete-image", {"name": name, "confirm": name, "snapshots": True}))
        await life.log_out()
        command = Command("restore-disk", {"folder": _VAULT, "disk": name})
        await _recover(life, {name: before[name]}, command)


async def lose_state(life: Simulation) -> None:
    """Lose the state directory, and take the identities of the disks from a backup."""
    if not (before := await _back_up(life)):
        return
    life.log("# the state is lost")
    await life.stop_server("SIGKILL")
    shutil.rmtree(life.lab.state_dir)
    life.model.lose_state()
    await life.start()
    if await _back_up(life):  # the server has also forgotten the destination
        await _recover(life, before, Command("restore-identity", {"force": True}))


async def _lose_volume(life: Simulation) -> None:
    life.log("# the config, the state and the disks are lost")
    await life.stop_server("SIGKILL")
    await life.make_room()
    shutil.rmtree(life.lab.state_dir)
    shutil.rmtree(life.lab.root / DISKS)
    life.model.images.clear()
    life.lab.install()
    life.view = await life.lab.view()


async def lose_volume(life: Simulation) -> None:
    """Lose everything except the backups, and build the lab again."""
    await _lose_volume(life)
    await life.build()


async def lose_server(life: Simulation, is_running: bool) -> None:
    """Lose everything except the backups, and restore it into a new server."""
    if not (before := await _back_up(life)):
        return
    images = {name: life.model.image_of(life.view, name) for name in before}
    await _lose_volume(life)
    if is_running:
        await life.start()
    await _recover(life, before, Command("restore-server", {"folder": _VAULT}))
    await life.start()
    for name in life.view.disks:
        life.model.image_of(life.view, name).is_reserved = images[name].is_reserved
    await life.check()


async def rebuild(life: Simulation) -> None:
    """Empty the lab with the product's commands, however full it is, and build it again."""
    life.log("# everything is removed")
    await life.hosts.disconnect()
    for path in life.lab.leftovers():  # recent ones may still be in use, so they are kept
        os.utime(path, (0, 0))
    tried: list[Command] = []
    while commands := [one for one in _removals(life) if one not in tried]:
        tried.append(commands[0])
        before = life.view.summary()
        run = await life.run(commands[0])
        if run.succeeded and life.view.summary() != before:
            tried = [one for one in tried if one.action == "attach"]
    await _delete_foreign_images(life)
    left = sorted(map(str, life.view.files - {life.lab.config}))
    left = [file for file in left if "secret" not in file]
    require(not left and not [*_removals(life)], "there is always a way out", left[:6])
    await life.build()
    for directory in {path.parent for path in life.lab.leftovers()}:
        folder = directory if directory.name == "backups" else directory / "new"
        arguments = ["backup", str(life.lab.config), str(folder)]
        await life.lab.finish(await life.lab.start(arguments, user=life.lab.layout.user))
    require(not (left := life.lab.leftovers()), "temporary files are removed", left)


async def _delete_foreign_images(life: Simulation) -> None:
    """Delete by hand the images that the server must keep, because it cannot know their origin."""
    for path, image in [*life.model.images.items()]:
        if image.is_foreign and path.exists():
            life.log(f"# {path} is deleted by hand")
            snapshots = path.parent.glob(f"{path.stem}@*{path.suffix}*")
            for file in [*snapshots, *path.parent.glob(f".{path.stem}[.@]*"), path]:
                file.unlink(missing_ok=True)
            del life.model.images[path]
    life.view = await life.lab.view()


def _removals(life: Simulation) -> Iterator[Command]:
    """Yield the commands that lead to an empty lab, the preferred ones first."""
    view, force = life.view, {"force": True}
    for table, jobs in view.config.items():
        if table.endswith("_jobs"):
            yield from (Command("remove-backup-job", {"name": name}) for name in jobs)
    for path in sorted(view.backups, reverse=life.seed % 2 == 0):
        yield Command("delete-backup", {"folder": str(path)})
    for folder in DESTINATIONS:
        if any((life.lab.root / folder / one).exists() for one in (UNFINISHED, REMOVED)):
            yield Command("forget-destination", {"folder": folder})
    for one in view.listing["detached"]:
        fields = {"name": one["name"], "confirm": one["name"]}
        if "snapshots" in life.lab.launcher.actions["delete-image"]:
            fields["snapshots"] = True
        yield Command("delete-image", fields)
    for name, disk in view.disks.items():
        snapshots = [{"snapshot": one["name"], "disks": [name]} for one in disk["snapshots"]]
        yield from (Command("delete-snapshot", fields) for fields in snapshots)
        yield Command("detach", {"disk": name, **force})
    used = {disk["path"] for disk in view.disks.values()}
    names = {one["path"]: one["name"] for one in view.listing["detached"]}
    for path in (str(path) for path in view.images if str(path) not in used):
        name = {"name": names[path]} if path in names else {}
        yield Command("attach", {"disk": path, "no_target": True, **name})
    for name in view.config.get("targets", ()):
        yield Command("remove-target", {"name": name, "keep_disks": True, **force})
