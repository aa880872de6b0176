"""The states in which a life begins: a new lab, or one that has been in use for a while."""

from random import Random

from tests.lifecycle import events
from tests.lifecycle.lab import DESTINATIONS, DISKS, MORE_DISKS
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.values import GOLDEN, TARGET, time_of_jobs


async def build(life: Simulation, seed: int) -> None:
    """Create the target and the first disks, which must be new whatever was there before."""
    random = Random(seed)
    life.make_room()
    await events.start(life)
    await life.succeed("add-target", name=TARGET, allow=["*"])
    for name, size in (("quorum", "4MiB"), ("data", "8MiB")):
        image_format = random.choice(("vhdx", "vhdx", "vhd", "raw"))
        await life.succeed("create-disk", name=name, size=size, format=image_format)
        await events.write(life, name, 0, 700)


async def age(life: Simulation, seed: int) -> None:
    """Give an empty lab many kinds of disks, a branched chain, jobs and full retention."""
    random = Random(seed)

    async def work() -> None:
        for name in life.view.disks:
            await events.write(life, name, random.random(), random.choice((8, 200, 500)))
            await events.trim(life, name, random.random(), random.choice((8, 100, 300)))

    async def back_up() -> None:
        await work()
        await life.succeed("backup", folder=DESTINATIONS[0], keep=2, format=backup_format)

    # Without holes, a few raw images would fill the drive.
    backup_format = "vhdx" if life.lab.layout.vault == "exfat" else random.choice(("vhdx", "raw"))
    await events.start(life)
    await life.succeed("add-target", name=TARGET, allow=["*"])
    await _add_disks(life, random)
    await life.succeed("change-disk", disk="logs", set=["write_cache=false", "max_iops=50000"])
    await life.succeed("change-disk", disk="data", set=["multi_writer=true"])
    others = ["web"] if life.lab.layout.extra == "exfat" else ["logs", "web"]
    await life.succeed("snapshot", snapshot="monday", disks=["data", *others], description="first")
    await back_up()
    await life.succeed("detach", disk="quorum", force=True)  # the next disk takes over its name
    await events.log_out(life)
    await _add_quorum(life, random, MORE_DISKS)
    job = {"name": "regular", "time": time_of_jobs()}
    await life.succeed("add-snapshot-job", **job, disks=["data"], keep=2)
    await life.succeed("snapshot", snapshot="tuesday", disks=["data", others[0]])
    await work()
    await life.succeed("restore", alone=True, snapshot="monday", disks=["data"], force=True)
    for _ in range(2):
        await back_up()
        await life.succeed("run-backup-job", name="regular")
    if random.random() < 0.5:  # the next run must keep this one, and delete the one after it
        oldest = next(name for name, one in life.view.snapshots("data").items() if one["job"])
        await life.succeed("change-snapshot", snapshot=oldest, disks=["data"], retention="keep")
        await work()
        await life.succeed("run-backup-job", name="regular")
    await work()
    for name in ("quorum", "data", "logs"):  # as in a cluster
        await events.reserve(life, name)


async def _add_quorum(life: Simulation, random: Random, directory: str) -> None:
    kind, image_format = random.choice(("dynamic", "fixed")), random.choice(("raw", "vhd", "vhdx"))
    fields = {"size": "4MiB", "format": image_format, "kind": kind, "directory": directory}
    await life.succeed("create-disk", name="quorum", **fields)


async def _add_disks(life: Simulation, random: Random) -> None:
    new = {"create": True, "block_size": "1MiB"}
    await life.succeed("attach", disk=GOLDEN, size="8MiB", **new)
    await events.write(life, "golden", 0.5, 600)
    await life.succeed("detach", disk="golden", force=True)
    await events.log_out(life)
    await life.succeed("attach", disk=f"{DISKS}/web.vhdx", parent=GOLDEN, create=True)
    data = f"{DISKS}/data.{random.choice(('vhdx', 'vhdx', 'vhd'))}"
    await life.succeed("attach", disk=data, size="72MiB", **new)
    await events.write(life, "data", 1, 400)
    logs = random.choice(
        ({"size": "40MiB", **new}, {"size": "8MiB", "create": True, "kind": "fixed"})
    )
    await life.succeed("attach", disk=f"{MORE_DISKS}/logs.vhdx", sector_size=4096, **logs)
    await _add_quorum(life, random, DISKS)
