"""Steps in which a drive is absent for a while, and the operator follows the printed remedies."""

import os
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import tomlkit

from tests.lifecycle import events
from tests.lifecycle.backups import Copy
from tests.lifecycle.commands import Command
from tests.lifecycle.drives import run
from tests.lifecycle.images import Image
from tests.lifecycle.lab import DESTINATIONS, DISKS, Lab
from tests.lifecycle.processes import Json, require
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.values import TARGET

_VAULT, _LOCAL = DESTINATIONS


def _path_of(lab: Lab, name: str) -> Path:
    return lab.root / DISKS / f"{name}.img"


async def _declare_disk(life: Simulation) -> str:
    """Add a disk by editing the config, so that the server creates it empty. Returns its name."""
    life.make_room()
    await life.stop_server()
    life.declared_disks += 1
    name = f"declared{life.declared_disks}"
    life.log(f'# disk "{name}" is written into the config')
    path = _path_of(life.lab, name)
    document = tomlkit.parse(life.lab.config.read_text())
    disks = document.setdefault("disks", tomlkit.table(is_super_table=True))
    disks[name] = {"path": str(path), "size": "4MiB", "format": "raw"}
    life.lab.config.write_text(tomlkit.dumps(document))
    life.model.images[path] = Image({()}, {()})
    life.view = await life.lab.view()
    await events.start(life)
    await life.run(Command("map", {"disk": name, "target": TARGET}))
    return name


async def _write_and_back_up(life: Simulation, name: str, folder: str) -> bool:
    """Returns False if the destination is too full."""
    await events.write(life, name, 0.5, 8)
    command = Command("backup", {"folder": folder, "format": "vhdx", "disk": [name]})
    return (await life.run(command)).succeeded


def _alert_of(life: Simulation, name: str, kind: str) -> Json:
    alerts = [one for one in life.view.alerts if (one["disk"], one["kind"]) == (name, kind)]
    require(alerts, "a lost disk raises an alert", (name, kind))
    return alerts[0]


async def unplug_destination(life: Simulation, returns_first: bool) -> None:
    """Lose an image while the drive with its newest backup is absent, and restore it."""
    name = await _declare_disk(life)
    for folder in (_LOCAL, _VAULT):
        if not await _write_and_back_up(life, name, folder):
            return
    await life.stop_server()
    life.log(f'# the drive at vault/ is unplugged, and the image of disk "{name}" is lost')
    image = life.model.image_of(life.view, name)
    image.exists, image.is_foreign = False, True
    _path_of(life.lab, name).unlink()
    vault = life.lab.drives["vault"]
    with vault.unplugged(), life.model.backups.unplugging(vault.path):
        life.view = await life.lab.view()
        await events.start(life)
        remedy = _alert_of(life, name, "disk_not_ready")["command"].removeprefix("pyiscsi-target ")
        if not returns_first:
            await life.run_suggested(remedy)
    life.log("# the drive at vault/ returns")
    life.view = await life.lab.view()
    if returns_first:
        await life.run_suggested(remedy)
    await events.heed_alerts(life)


async def unplug_data(life: Simulation, restores: bool) -> None:
    """Serve and back up blank disks while the state and the images are absent.

    With `restores`, the operator believes that they are lost, and restores a blank disk.
    """
    name = await _declare_disk(life)
    if not await _write_and_back_up(life, name, _VAULT):
        return
    await life.stop_server()
    life.log("# the drives with the state and the images are unplugged")
    with _without_data(life.lab):
        blank = await _use_blank_disk(life, name, restores)
    life.log("# the drives return")
    _forget_origins_on_exfat(life)
    life.view = await life.lab.view()
    await events.start(life)
    await events.heed_alerts(life)
    if blank is not None:  # the other steps expect the newest backup to be of this lab's disks
        await life.succeed("delete-backup", folder=str(blank))


def _forget_origins_on_exfat(life: Simulation) -> None:
    """exFAT assigns new inode numbers at each mount, so the server cannot recognize its files."""
    for drive in (life.lab.drives["data"], life.lab.drives["extra"]):
        for path, image in life.model.images.items():
            if drive.kind == "exfat" and path.is_relative_to(drive.path):
                image.is_foreign = True


@contextmanager
def _without_data(lab: Lab) -> Iterator[None]:
    """Take away the images and the state, but leave the config and its secrets."""
    saved = lab.root / "output/config"
    away = lab.state_dir.with_name("state.away")
    lab.state_dir.rename(away)
    run("cp", "--archive", lab.config.parent, saved)
    shutil.rmtree(saved / away.name)
    with ExitStack() as stack:
        for drive in ("data", "extra"):
            stack.enter_context(lab.drives[drive].unplugged())
        if not lab.config.exists():
            run("cp", "--archive", saved, lab.config.parent)
        shutil.rmtree(saved)
        (lab.root / DISKS).mkdir()  # like a mount point, so that the server creates images there
        os.chown(lab.root / DISKS, lab.layout.user, lab.layout.user)
        yield
        shutil.rmtree(lab.state_dir)
    away.rename(lab.state_dir)


async def _use_blank_disk(life: Simulation, name: str, restores: bool) -> Path | None:
    """Run a server on the blank disks, which the model does not know. Returns their backup."""
    await life.start_server()
    life.view = await life.lab.view()
    command = Command("backup", {"folder": _VAULT, "format": "vhdx", "disk": [name]})
    backup = await life.finish(await life.start(command))
    life.view = await life.lab.view()
    is_full = "space" in backup.process.stderr
    require(backup.succeeded or is_full, "`backup` works", backup.process.stderr)
    path = Path(backup.result["backup"]) if backup.succeeded else None
    if path is not None:
        stored = life.view.backups[path].images[name]
        copy = Copy(Image({()}), stored.seed, (), stored.entry.size_bytes, name, None)
        copy.is_stand_in = True
        life.model.backups.copies[path] = {name: copy}
        remedy = _alert_of(life, name, "disk_recreated")["command"]
        if restores:
            await _restore_blank_disk(life, name, remedy)
    await life.stop_server()
    return path


async def _restore_blank_disk(life: Simulation, name: str, remedy: str) -> None:
    if unit := await life.hosts.unit(life.view, name):
        life.log(f'# a host writes to the blank disk "{name}"')
        await unit.write(0, life.model.new_blocks(1), fua=True)
    await events.log_out(life)
    command = Command(*await life.lab.launcher.parse([*shlex.split(remedy)[1:], "--alone"]))
    restore = await life.finish(await life.start(command))
    require(restore.succeeded, "a suggested command works", restore.process.stderr)
