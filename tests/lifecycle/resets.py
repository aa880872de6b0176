"""A step that resets a disk and its reservations after a failover, and is killed meanwhile."""

from collections.abc import Iterable

from tests.lifecycle import disturbances, events
from tests.lifecycle.commands import Command
from tests.lifecycle.hosts import RIVAL
from tests.lifecycle.processes import require
from tests.lifecycle.simulation import Simulation

VICTIMS = ("server", "command")
_SNAPSHOT = "reset"


async def interrupt_reset(
    life: Simulation, preferred: str, victim: str, points: Iterable[int]
) -> None:
    """Kill the `victim` before each of these effects in turn, until the kill comes too late."""
    life.make_room()
    await events.start(life)
    for name in (preferred, *life.view.disks):
        disk = await life.workload.disk(life.view, name)
        if disk is None or disk.is_read_only:
            continue
        await events.reserve(life, name)
        fields = {"snapshot": _SNAPSHOT, "disks": [name]}
        if (await life.run(Command("snapshot", fields))).succeeded:
            break
    else:
        return
    recorded = life.hosts.stored_reservations(name)
    reset = Command("restore", {**fields, "with_reservations": True, "force": True, "alone": True})
    for point in points:
        await _fail_over(life, name)
        current = life.hosts.stored_reservations(name)
        if victim == "server":
            await disturbances.kill_server_during(life, reset, point)
        else:
            await events.stop(life)
            await disturbances.interrupt(life, reset, "SIGKILL", point)
            await events.start(life)
        found = life.hosts.stored_reservations(name)
        has_old_data = disk.image.possible == {disk.image.snapshots[_SNAPSHOT].content}
        life.log(f"  # restored: data {has_old_data}, reservations {found == recorded}")
        is_safe = found == current or (found == recorded and has_old_data)
        require(is_safe, "a fenced host never gets access to the current data", (name, found))
        if found == current:
            await (await life.hosts.unit(life.view, name)).require_fenced()
        if not (await life.run(reset)).succeeded:  # for lack of space
            return
        await (await life.hosts.unit(life.view, name, RIVAL)).require_fenced()
        disk.image.is_reserved = True
        if found == recorded:
            break
    await life.run(Command("delete-snapshot", fields))


async def _fail_over(life: Simulation, name: str) -> None:
    await events.write(life, name, 0.1, 8)
    life.log(f'# another host takes over disk "{name}"')
    await (await life.hosts.unit(life.view, name, RIVAL)).preempt()
    life.model.image_of(life.view, name).is_reserved = False
