"""Routines that a lab repeats for years, and that must therefore leave nothing behind."""

from collections.abc import Awaitable, Callable

from tests.lifecycle import events
from tests.lifecycle.drives import MIB
from tests.lifecycle.lab import DESTINATIONS, DISKS
from tests.lifecycle.processes import require
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.values import TARGET

WARM_UP, ROUNDS = 3, 4
# The growth that is tolerated in one round. The histories of events and backups are bounded.
_TOLERANCE = {"file bytes": MIB // 8, "state bytes": 100, "memory blocks": 900, "descriptors": 0.9}


async def snapshots(life: Simulation, number: int) -> None:
    if not number:  # the other disks may be raw, and then nothing is merged
        await life.succeed("attach", disk=f"{DISKS}/logs.vhdx", create=True, size="4MiB")
    names = ["data", "quorum", "logs"]
    await life.succeed("snapshot", snapshot=f"day{number}", disks=names)
    await events.write(life, "data", 0, 700)
    await life.succeed("reload")
    await life.succeed("delete-snapshot", snapshot=f"day{number}", disks=names)


async def backups(life: Simulation, number: int) -> None:
    for disk in ("data", "quorum"):
        await events.write(life, disk, 0, 700)
    await life.succeed("backup", folder=DESTINATIONS[0], keep=2, format="vhdx")


async def trims(life: Simulation, number: int) -> None:
    if not number:
        image = f"{DISKS}/logs.vhdx"
        await life.succeed("attach", disk=image, create=True, size="4MiB", block_size="1MiB")
    await events.write(life, "logs", 0, 1024)
    await events.trim(
        life, "logs", number % 2, 512
    )  # alternate, or truncating the file would be enough
    await events.restart(life, "SIGTERM")


async def disks(life: Simulation, number: int) -> None:
    await life.succeed("clone", disk="quorum", name="copy", target=TARGET)
    await events.reserve(life, "copy")
    await life.succeed("detach", disk="copy", force=True)
    await life.succeed("delete-image", name="copy", confirm="copy")
    await events.log_out(
        life
    )  # a LUN is not reused while a host may still associate it with the old disk


CYCLES: dict[str, Callable[[Simulation, int], Awaitable[None]]] = {
    cycle.__name__: cycle for cycle in (snapshots, backups, trims, disks)
}


async def repeat(simulation: Simulation, name: str) -> None:
    """Repeat a cycle, and check that the lab stops growing."""
    for number in range(WARM_UP + ROUNDS):
        if number == WARM_UP:
            before = await simulation.lab.footprint()
        await CYCLES[name](simulation, number)
    after = await simulation.lab.footprint()
    for what, old in before.items():
        is_bounded = after[what] - old <= _TOLERANCE.get(what, 0) * ROUNDS
        require(is_bounded, f"a cycle does not add {what}", f"{name}: {old}, then {after[what]}")
