"""Steps that run a command under adverse conditions."""

import asyncio
import signal

from tests.lifecycle.commands import Command, Run
from tests.lifecycle.processes import Process, require, until
from tests.lifecycle.simulation import Simulation

# Only one of these may work on a disk at a time. Several clones may read it together.
_EXCLUSIVE = {"grow", "snapshot", "restore", "delete-snapshot", "detach", "rename", "restore-disk"}
_IDLE_SAMPLES = 20


async def ended_or_blocked(life: Simulation, process: Process) -> None:
    """Wait until a command has ended, or until neither it nor the server does anything."""
    idle_samples, server = 0, life.lab.server

    def is_over() -> bool:
        nonlocal idle_samples
        idle_samples += not (process.is_busy or (server is not None and server.is_busy))
        return process.status is not None or idle_samples > _IDLE_SAMPLES

    await until(is_over, " ".join(process.arguments))


def _conflict(first: Command, second: Command) -> bool:
    def changed(command: Command) -> set[str]:
        is_copy = command.action == "restore-disk" and command.fields.keys() & {"as_copy", "name"}
        return {*command.disks} if command.action in _EXCLUSIVE and not is_copy else set()

    def used(command: Command) -> set[str]:
        return {*command.disks} if command.action == "clone" else changed(command)

    return bool(changed(first) & used(second) or changed(second) & used(first))


async def run_pair(life: Simulation, first: Command, second: Command, point: int) -> None:
    """Run the second command while the first is paused before its nth effect."""
    state_dir = life.lab.state_dir
    can_lock = state_dir.is_dir() and life.lab.drive_of(state_dir).free_bytes > 1 << 16
    async with life.watched(first, second):
        one = await life.start(first, pause_after=point)
        await one.process.paused_or_ended()
        life.log(f"  # paused before effect {point}" if one.process.is_paused else "  # ended")
        two = await life.start(second)
        await ended_or_blocked(life, two.process)
        has_overtaken = one.process.is_paused_in_action and two.succeeded
        runs = await asyncio.gather(life.finish(one), life.finish(two))
    if has_overtaken and can_lock and {*first.disks, *second.disks} <= life.view.disks.keys():
        require(not _conflict(first, second), "commands on one disk wait for each other", second)
    await life.check(runs)


async def run_squeezed(life: Simulation, command: Command, leave_kib: int, previews: bool) -> None:
    """Run a command on an almost full drive, and again with ever more space until it fits."""
    disks = [life.view.disks[name]["path"] for name in command.disks if name in life.view.disks]
    paths = disks if disks and command.action != "backup" else command.folders
    drive = life.lab.drive_of(paths[0] if paths else "data")
    while leave_kib << 10 < drive.total_bytes // 3:
        life.log(f"# another program fills {drive.path.name}/ until {leave_kib} KiB are free")
        drive.fill(leave_kib << 10)
        run = await life.run(command, previews)
        if run.may_have_acted or run.result["error_kind"] != "failed":
            break
        leave_kib *= 3
    else:
        life.make_room()
        await life.run(command, previews)
    life.make_room()


async def interrupt(life: Simulation, command: Command, name: str, point: int) -> None:
    """Send a signal to a command before its nth effect."""
    async with life.watched(command):
        run = await life.start(command, pause_after=point)
        await run.process.paused_or_ended()
        if run.process.is_paused:
            life.log(f"  # {name} before effect {point}")
            run.process.is_disturbed = True
            run.process.send(signal.Signals[name])
        await life.finish(run)
    await life.check([run])


async def kill_server_during(life: Simulation, command: Command, point: int) -> None:
    """Kill the server before its nth effect, or else while the command is about to end."""
    if (server := life.lab.server) is None:
        return
    server.pause_after(point)
    run = await life.start(command, pause_after=point + 6)
    run.process.is_disturbed = True
    waits = [asyncio.create_task(one.paused_or_ended()) for one in (server, run.process)]
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    life.log(f"  # the server is killed before its effect {point}, or at the command's end")
    await life.stop_server("SIGKILL")
    await asyncio.wait(waits)
    await life.finish(run)
    await life.start_server()
    await life.check([run])


async def cancel(life: Simulation, command: Command, point: int) -> None:
    """Press Ctrl-C while the server works for a command, before the server's nth effect."""
    if life.lab.server is None:
        return
    async with life.watched(command):
        run = await _cancel(life, command, point)
    await life.check([run])


async def _cancel(life: Simulation, command: Command, point: int) -> Run:
    server = life.lab.server
    server.pause_after(point)
    run = await life.start(command)
    waits = [asyncio.create_task(one.paused_or_ended()) for one in (server, run.process)]
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    if not server.pause_after(0):  # it has counted down, so it is paused or about to be
        await server.paused_or_ended()
        life.log(f"  # SIGINT before the server's effect {point}")
        run.process.is_disturbed = True
        run.process.send(signal.SIGINT)
        await ended_or_blocked(life, run.process)
    server.resume()
    for task in waits:
        task.cancel()
    await life.finish(run)
    await life.finish(await life.start(command, "--dry-run"))  # waits for the server
    return run


async def cancel_job(life: Simulation, name: str) -> None:
    """Cancel a backup job as soon as it is running."""
    run = await life.start(Command("run-backup-job", {"name": name}))
    run.process.is_disturbed = True

    def has_started() -> bool:
        jobs = (life.lab.status() or {}).get("backup_jobs", ())
        return run.process.status is not None or any(job["running"] for job in jobs)

    await until(has_started, "a job")
    cancel = await life.finish(await life.start(Command("cancel-backup-job", {"name": name})))
    await life.finish(run)
    require(not (cancel.succeeded and run.succeeded), "a cancelled job fails", name)
    await life.check([run, cancel])
