"""Steps that are not commands: what hosts, other programs and the machine do."""

import os
from pathlib import Path

from pyiscsi_target.backup.reading import open_backup_image
from pyiscsi_target.client import ClientError
from tests.lifecycle.commands import Command
from tests.lifecycle.content import BLOCK_BYTES, HEADERS, block_count, content_of, encode
from tests.lifecycle.drives import MIB
from tests.lifecycle.lab import DESTINATIONS
from tests.lifecycle.processes import Violation, require
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.values import TARGET

# These repeat what has failed, so they work only once the cause is gone.
RETRIES = ("backup ", "schedule run ", "notify ")


def _extent(life: Simulation, disk: str, position: float, length: int) -> tuple[int, int]:
    """Return a range of blocks. Most are in the first 4 MiB, so that disks can shrink."""
    blocks = block_count(life.view.served[disk]["size_bytes"])
    length = min(length, blocks)
    return round(position**2 * (blocks - length)), length


async def write(life: Simulation, name: str, position: float, length: int) -> None:
    if disk := await life.workload.disk(life.view, name):
        start, length = _extent(life, name, position, length)
        life.log(f'# a host writes {length} blocks at {start} of disk "{name}"')
        await life.workload.write(disk, start, length)
        await life.workload.disguise(disk, life.view.served[name]["size_bytes"], start + length)
        disk.image.history = set(disk.image.possible)


async def trim(life: Simulation, name: str, position: float, length: int) -> None:
    if disk := await life.workload.disk(life.view, name):
        start, length = _extent(life, name, position, length)
        life.log(f'# a host trims {length} blocks at {start} of disk "{name}"')
        await life.workload.trim(disk, start, length)
        disk.image.history = set(disk.image.possible)


async def reserve(life: Simulation, name: str) -> None:
    if disk := await life.workload.disk(life.view, name):
        life.log(f'# a host reserves disk "{name}"')
        try:
            await disk.unit.reserve()
        except ClientError as error:
            raise Violation("hosts can reserve", error) from error
        disk.image.is_reserved = disk.image.may_have_keys = True


async def log_out(life: Simulation) -> None:
    life.log("# the hosts log out")
    await life.hosts.disconnect()


async def knock(life: Simulation) -> None:
    life.log("# an unknown host tries to log in")
    await life.hosts.check_access(life.view)


async def fill(life: Simulation, drive: str, leave_mib: int) -> None:
    life.log(f"# another program fills {drive}/ until {leave_mib} MiB are free")
    life.lab.drives[drive].fill(leave_mib * MIB)


async def make_room(life: Simulation) -> None:
    life.make_room()


async def start(life: Simulation) -> None:
    if life.lab.server is None:
        await life.start_server()
        await life.check()


async def stop(life: Simulation) -> None:
    await life.stop_server()
    await life.check()


async def restart(life: Simulation, signal: str) -> None:
    def served() -> dict[str, object]:
        disks = life.view.served.items()
        return {
            name: (one["size_bytes"], one["reservations"]["type"])
            for name, one in disks
            if one["ready"]
        }

    await life.check()
    before = served()
    await life.stop_server(signal)
    for image in life.model.images.values():
        image.checked = None
    await start(life)
    require(before.items() <= served().items(), "a restart changes nothing", (before, served()))


async def try_setting(life: Simulation, action: str, setting: str, disk: str) -> None:
    """Change a setting and reset it. Unless the command warns, the change survives a restart."""
    life.make_room()
    await start(life)
    key, before = setting.partition("=")[0], life.view
    subject = {"change-disk": {"disk": disk}, "change-target": {"name": TARGET}}.get(action, {})
    if f"{key} =" in before.config_text or not await life.workload.disk(before, disk):
        return  # a reset would not restore it, or no host would notice
    connected = life.hosts.connected
    run = await life.finish(await life.start(Command(action, {**subject, "set": [setting]})))
    if not run.succeeded:
        return
    if not run.result["warnings"]:
        life.view = await life.lab.view()
        await restart(life, "SIGTERM")
        await life.hosts.log_in_again(connected, before)
        await write(life, disk, 0.9, 8)
    undo = Command(action, {**subject, "reset": [key], "force": True})
    run = await life.finish(await life.start(undo))
    require(run.succeeded, "a setting can be reset", run.process.stderr)
    life.view = await life.lab.view()
    await life.check()


async def reuse_flat_disk(life: Simulation, image_format: str) -> None:
    """Clone and attach again a disk whose file starts with the misleading data of `write`."""
    life.make_room()
    await start(life)
    name = f"flat-{image_format}"
    fields = {"size": "4MiB", "format": image_format, "kind": "fixed", "target": TARGET}
    await life.succeed("create-disk", name=name, **fields)
    await write(life, name, 0, 7)
    await life.succeed("clone", disk=name, name=f"{name}-copy", target=TARGET)
    path = life.view.disks[name]["path"]
    await life.succeed("detach", disk=name, force=True)
    await life.succeed("attach", disk=path, target=TARGET)


async def validate_new_disk(life: Simulation) -> None:
    """Validate a disk without data or registrations, because only such a disk is reserved."""
    life.make_room()
    await start(life)
    await log_out(life)
    fields = {"name": "validated", "size": "4MiB", "target": TARGET}
    created = await life.run(Command("create-disk", fields))
    if created.succeeded:
        await life.run(Command("validate", {"target": TARGET, "lun": created.result["lun"]}))


async def swap_vault(life: Simulation) -> None:
    """Exchange the backup drive for a second one, and back up to that."""
    life.log("# the drive at vault/ is swapped")
    life.make_room()
    drive = life.lab.drives["vault"]
    drive.swap()
    life.model.backups.swap(drive.path)
    life.view = await life.lab.view()
    await life.run(Command("backup", {"folder": DESTINATIONS[0]}))


async def damage_backup(life: Simulation, choice: int) -> None:
    """Let the medium corrupt one block of a backup, and find it with `backups verify`."""
    if not (copies := sorted((path, name) for path, name, _ in life.model.backups)):
        return
    path, name = copies[choice % len(copies)]
    file, content = life.view.backups[path].images[name].path, life.model.backups.copies[path][name]
    life.make_room()
    # The newest block is the most likely one to be in this file, rather than in its parent.
    if not _corrupt(file, max({*content.content} - {*HEADERS}, default=0)):
        return
    life.log(f"# {file} is damaged")
    for other, disk, copy in life.model.backups:
        found = await content_of(open_backup_image(life.view.backups[other].images[disk]))
        copy.is_damaged |= found != copy.content
    await life.verify(path.parent)


def _corrupt(file: Path, block: int) -> bool:
    """Change one byte of a block, but not the file's time. Returns whether the file has it."""
    status, offset = file.stat(), file.read_bytes().find(encode((block,))) if block else -1
    if offset >= 0:
        with open(file, "r+b") as opened:
            os.pwrite(opened.fileno(), b"\xff", offset + BLOCK_BYTES // 2)
        os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    return offset >= 0


async def heed_alerts(life: Simulation) -> None:
    """Run the commands that the alerts suggest."""
    life.make_room()
    tried = {None}
    await life.check()
    while commands := sorted({one["command"] for one in life.view.alerts} - tried):
        tried.add(commands[0])
        line = commands[0].removeprefix("pyiscsi-target ")
        if line != commands[0] and not line.startswith(RETRIES):
            await life.run_suggested(line)
