"""Runs a command and its server from one effect to the next, and disturbs them at a chosen point.

`launcher.py` defines the effects. The point is drawn from the length that the same command has had
earlier in this life. Few effects replace an image, although a disturbance is most likely to do harm
right after one of those, so many points are chosen among them.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing

from tests.lifecycle import power
from tests.lifecycle.commands import Command, Run
from tests.lifecycle.disturbances import ended_or_blocked
from tests.lifecycle.lab import DESTINATIONS, DISK_DIRECTORIES
from tests.lifecycle.processes import Process
from tests.lifecycle.roads.cluster import Cluster
from tests.lifecycle.roads.trials import Trial

CTRL_C = "the command gets SIGINT"
KILL_COMMAND = "the command gets SIGKILL"
KILL_SERVER = "the server dies"
CUT_POWER = "the machine dies"

_CUT_TRIALS = {"restore": Trial.SNAPSHOT_RESTORE_CUT, "restore-disk": Trial.BACKUP_RESTORE_CUT}


async def _pauses(processes: Sequence[Process]) -> AsyncIterator[None]:
    """Yield whenever one of the processes has paused before an effect, until one of them ends."""
    while True:
        waits = [asyncio.create_task(process.paused_or_ended()) for process in processes]
        done, waiting = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in waiting:
            task.cancel()
        await asyncio.gather(*done)
        if any(process.status is not None for process in processes):
            return
        paused = next(process for process in processes if process.is_paused)
        yield
        paused.pause_after(1)
        paused.resume()


def _versions(life: Cluster, command: Command) -> dict[str, int]:
    """Return a value for each image and backup, which changes when the command replaces it."""
    versions = {}
    for name in (*DISK_DIRECTORIES, DESTINATIONS[0]):
        directory = life.lab.root / name
        for entry in os.scandir(directory) if directory.is_dir() else ():
            if not (entry.name.startswith(".") or entry.name.endswith((".lock", ".journal"))):
                versions[entry.path] = entry.inode()
    if command.action == "restore-disk":  # it writes in place
        for disk in life.site.named(command.disks).values():
            if str(disk.path) in versions:
                versions[f"{disk.path} modified"] = _modified_ns(disk.path)
    return versions


def _modified_ns(path: os.PathLike[str]) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except FileNotFoundError:
        return 0


def _is_halfway(life: Cluster, command: Command, before: dict[str, int]) -> bool:
    """Return whether a group's restore has changed only some images, although all are outdated."""
    if command.action not in _CUT_TRIALS or not life.reverts_whole_group(command):
        return False
    changed = {
        key.removesuffix(" modified")
        for key, _ in _versions(life, command).items() - before.items()
    }
    images = {str(disk.path) for disk in life.site.named(command.disks).values()}
    return bool(images & changed and images - changed)


def _kind(life: Cluster, command: Command) -> tuple[str, bool]:
    return command.action, life.lab.server is not None


async def _start(life: Cluster, command: Command) -> tuple[Run, list[Process]]:
    """Start a command. It and the server, which are returned too, pause at their next effects."""
    if (server := life.lab.server) is not None:
        server.pause_after(1)
    run = await life.start(command, pause_after=1)
    return run, [*filter(None, (run.process, server))]


async def _release_server(life: Cluster) -> None:
    if life.lab.server is not None:
        await life.lab.server.release()
        await asyncio.to_thread(life.lab.status)  # only the event loop can resume a late pause


async def measure(life: Cluster, command: Command) -> None:
    """Run a command undisturbed, and note its length unless that is known."""
    kind = _kind(life, command)
    if kind in life.lengths:
        await life.run(command)
        return
    run, processes = await _start(life, command)
    effects = len([None async for _ in _pauses(processes)])
    await _release_server(life)
    await life.finish(run)
    if run.succeeded:
        life.lengths[kind] = effects
    await life.check([run])
    await life.heed(run)


async def disturb(life: Cluster, command: Command, disturbance: str) -> None:
    """Run a command until a random point, or to its end if that comes first, and disturb it."""
    random, server = life.random, life.lab.server
    length = life.lengths.get(_kind(life, command))
    last_effect, last_change = None, None
    if length and random.random() < 0.6:
        last_effect = random.randint(1, length)
    else:
        last_change = random.choice((1, 1, 1, 1, 2, 3))
    before = versions = _versions(life, command)
    effects = changes = 0
    run, processes = await _start(life, command)
    async with aclosing(_pauses(processes)) as pauses:
        async for _ in pauses:
            effects += 1
            earlier, versions = versions, _versions(life, command)
            changes += versions != earlier
            if effects == last_effect or changes == last_change:
                run.process.is_disturbed = True
                break
    if run.process.is_disturbed:
        life.log(f"  # {disturbance} before effect {effects}, after {changes} changes of images")
        dies = disturbance in (KILL_SERVER, CUT_POWER) or (server is None and disturbance != CTRL_C)
        if dies and _is_halfway(life, command, before):
            life.trials[_CUT_TRIALS[command.action]] += 1
    # The advice to rescue a lost file relies on the server that has it open.
    prevents_rescue = bool(life.site.lost) and disturbance in (KILL_SERVER, CUT_POWER)
    await _strike(life, run, disturbance)
    await life.check([run])
    if not (run.process.is_disturbed or prevents_rescue):
        await life.heed(run)


async def _strike(life: Cluster, run: Run, disturbance: str) -> None:
    """Disturb a command, and wait until neither it nor the server works on it any longer."""
    server, process = life.lab.server, run.process
    if server is not None and disturbance in (KILL_SERVER, CUT_POWER):
        server.send(signal.SIGKILL)
    elif disturbance == CTRL_C:
        process.send(signal.SIGINT)
    else:
        process.send(signal.SIGKILL)
    if disturbance == CUT_POWER:
        await process.kill()
        await power.cut_power(life)
        life.lose_power()
    await process.release()
    if server is not None and disturbance == KILL_SERVER:
        await life.stop_server("SIGKILL")
    elif server is not None and disturbance != CUT_POWER:
        if server.is_paused and process.is_disturbed:
            await ended_or_blocked(life, process)
        await _release_server(life)
    await life.finish(run)
    if life.lab.server is not None and process.is_disturbed:
        await life.finish(await life.start(run.command, "--dry-run"))  # waits for the server


async def boot_during(life: Cluster, command: Command) -> None:
    """Let a node boot and read whenever a command has changed an image."""
    before = versions = _versions(life, command)
    run = await life.start(command, pause_after=1)
    async for _ in _pauses([run.process]):
        earlier, versions = versions, _versions(life, command)
        if versions != earlier:
            life.log("  # a node boots")
            life.trials[Trial.BOOT_DURING_RESTORE] += _is_halfway(life, command, before)
            life.check_group(await life.read_served())
    await life.check([await life.finish(run)])
    await life.heed(run)
