"""The step that empties a lab with the product's own commands, and builds it again."""

import os
from collections.abc import Iterator

from pyiscsi_target.backup.destination import REMOVED, UNFINISHED
from tests.lifecycle.ages import build
from tests.lifecycle.commands import Command
from tests.lifecycle.lab import DESTINATIONS, short
from tests.lifecycle.processes import require
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.values import GOLDEN


async def rebuild(life: Simulation, seed: int) -> None:
    """Empty the lab with the product's commands, however full it is, and build it again."""
    life.log("# everything is removed")
    await life.hosts.disconnect()
    for path in life.lab.leftovers():  # recent ones may still be in use, so they are kept
        os.utime(path, (0, 0))
    tried: list[Command] = []
    while commands := [one for one in _removals(life, seed) if one not in tried]:
        tried.append(commands[0])
        before = life.view.summary()
        run = await life.run(commands[0])
        if run.succeeded and life.view.summary() != before:
            tried = [one for one in tried if one.action == "attach"]
    await _delete_foreign_images(life)
    left = sorted(map(str, life.view.files.keys() - {life.lab.config}))
    left = [file for file in left if "secret" not in file]
    require(not left and not [*_removals(life, seed)], "there is always a way out", left[:6])
    await build(life, seed)
    for directory in {path.parent for path in life.lab.leftovers()}:
        folder = directory if directory.name == "backups" else directory / "new"
        arguments = ["backup", str(life.lab.config), str(folder)]
        await life.lab.finish(await life.lab.start(arguments))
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


def _removals(life: Simulation, seed: int) -> Iterator[Command]:
    """Yield the commands that lead to an empty lab, the preferred ones first."""
    view, force = life.view, {"force": True}
    for table, jobs in view.config.items():
        if table.endswith("_jobs"):
            yield from (Command("remove-backup-job", {"name": name}) for name in jobs)
    for name in view.config.get("notifications", ()):
        yield Command("remove-notification", {"name": name})
    for path in sorted(view.backups, reverse=seed % 2 == 0):
        yield Command("delete-backup", {"folder": str(path)})
    for folder in DESTINATIONS:
        if any((life.lab.root / folder / one).exists() for one in (UNFINISHED, REMOVED)):
            yield Command("forget-destination", {"folder": folder})
    for one in view.listing["detached"]:
        fields = {"name": one["name"], "confirm": one["name"], "snapshots": True}
        yield Command("delete-image", fields)
    for name, disk in view.disks.items():
        snapshots = [{"snapshot": one["name"], "disks": [name]} for one in disk["snapshots"]]
        yield from (Command("delete-snapshot", fields) for fields in snapshots)
        yield Command("detach", {"disk": name, **force})
    yield from (Command("detach", {"disk": name, **force}) for name in view.dvd_drives)
    used = {disk["path"] for disk in view.disks.values()}
    names = {one["path"]: one["name"] for one in view.listing["detached"]}
    used.add(str(life.lab.root / GOLDEN))  # it must stay as it is while it has children
    for path in (str(path) for path in view.images if str(path) not in used):
        name = {"name": names[path]} if path in names else {}
        yield Command("attach", {"disk": path, "no_target": True, **name})
    for name in view.config.get("targets", ()):
        yield Command("remove-target", {"name": short(name), "keep_disks": True, **force})
