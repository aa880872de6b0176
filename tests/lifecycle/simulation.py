"""Runs the steps of one seed against a lab, and checks the rules that concern a whole command."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

from pyiscsi_target.client import ClientError, CommandFailed
from tests.lifecycle.drives import MIB
from tests.lifecycle.hosts import BLOCK_BYTES, Hosts, Unit, is_conflict
from tests.lifecycle.lab import Lab, View
from tests.lifecycle.model import Image, Model, Run
from tests.lifecycle.processes import Violation, require
from tests.lifecycle.steps import TARGET, Command

PAIR_WAIT_S = 0.6  # before the first command of a pair continues although the second has not ended
SLACK_BYTES = MIB // 2  # for the config, the state and the file system's own structures

# No host may notice these actions, except on a disk that is being restored.
_REMOVALS = {"delete-snapshot", "delete-backup"}
_RESTORES = {"restore", "restore-disk"}
_BULK = {"snapshot", "clone", "backup", "run-backup-job", *_REMOVALS, *_RESTORES}
_MAINTENANCE = {"grow", "describe", "reload", "verify-backups", "create-disk", *_BULK}
# Their dry runs only announce the work or, for `reload`, also fail for a problem of the machine.
_UNPREDICTABLE = {"validate", "reload", "run-backup-job"}


class Simulation:
    """The kinds of `Step`, and their checks. All coroutines raise Violation."""

    view: View

    def __init__(self, lab: Lab, seed: int, log: Callable[[str], None]) -> None:
        self.lab, self.seed, self.log = lab, seed, log
        self.hosts = Hosts(lab)
        self.model = Model(self.hosts)
        self._numbers = count(1)

    async def check(self, runs: Sequence[Run] = ()) -> None:
        before, self.view = self.view, await self.lab.view()
        if any(run.may_have_acted and not run.succeeded for run in runs):
            runs = [*runs, *await self._recover(runs)]
        await self.model.update(before, runs, self.view)
        require(not (problems := self._problems()), "every disk is served as configured", problems)

    def _problems(self) -> list[object]:
        """Return what is not served, or would be served differently after a restart."""
        view = self.view
        if problems := self._pending():
            return problems
        for name, disk in view.disks.items():
            problems += [(name, one) for one in disk["snapshots"] if not one["complete"]]
            served, size = view.served.get(name), view.config["disks"][name].get("size")
            if served is None or not os.path.exists(disk["path"]):
                continue  # the drive had no room to create it
            if not served["ready"]:
                problems.append((name, served["problem"]))
            elif size is not None and _bytes(size) != served["size_bytes"]:
                problems.append(f"{name}: has {served['size_bytes']} bytes, but size = {size}")
        return problems

    def _pending(self) -> list[object]:
        pending = self.view.listing["pending"] or {}
        return [*pending.get("changes", ()), *pending.get("problems", ())]

    async def _recover(self, runs: Sequence[Run]) -> list[Run]:
        """Do what an operator does after an interruption: make room, reload, and try again."""
        if self.lab.server is None and any(run.action in _RESTORES for run in runs):
            await self._start_server()  # only a server shows that a restore is unfinished
            self.view = await self.lab.view()
        repeated = []
        commands = [run.command for run in runs if not run.succeeded]
        for command in (Command("reload", {"force": True}), *commands):
            if self._problems() and (command.action != "reload" or self._pending()):
                self._make_room()
                if command.action in _RESTORES:
                    command = replace(command, fields={**command.fields, "force": True})
                repeated.append(await self._finish(await self._start(command)))
                self.view = await self.lab.view()
        if self._problems():  # the server expands a disk whose resize was interrupted
            await self.stop_server()
            await self._start_server()
            self.view = await self.lab.view()
        return repeated

    # Commands

    async def _start(self, command: Command, *options: str, pause_after: int = 0) -> Run:
        lab, fields = self.lab, dict(command.fields)
        destination, is_numbered, number = fields.get("folder", "").partition("/#")
        if is_numbered:
            paths = sorted(
                path for path in self.view.backups if path.parent == lab.root / destination
            )
            fields["folder"] = str(paths[~(int(number) % len(paths))]) if paths else destination
        command = replace(command, fields=fields)
        arguments = await lab.launcher.command_line(command.action, fields, Path(lab.layout.config))
        arguments = [*(arguments or ["--version"]), *options]
        user = 0 if command.as_root else lab.layout.user
        self.log(f"{'sudo ' * (user != lab.layout.user)}pyiscsi-target {' '.join(arguments)}")
        process = await lab.start([*arguments, "--json"], user=user, pause_after=pause_after)
        return Run(command, process)

    async def _finish(self, run: Run) -> Run:
        await self.lab.finish(run.process)
        if not run.succeeded:
            error = run.process.stderr.strip().rpartition("\n")[2]
            self.log(f"  # {run.action} exits {run.process.status}: {error}")
        require(not run.process.result.get("damaged"), "backups stay intact", run.process.stdout)
        return run

    async def run(self, command: Command, previews: bool = False) -> Run:
        """Run one command, with `previews` after its dry run."""
        # No plan covers the few blocks of a config, a directory or an empty image.
        needed_bytes = MIB if command.action in _BULK else 48 * MIB
        before, is_full = self.view, any(one.free_bytes < needed_bytes for one in self.lab.drives)
        if previews:
            preview = await self._finish(await self._start(command, "--dry-run"))
            self._require_unchanged(before, await self.lab.view(), "a dry run changes nothing")
        async with self._watched([command]):
            run = await self._finish(await self._start(command))
        is_partial = run.process.result.get("messages")  # it reports what it has done
        if not run.may_have_acted and not is_partial:
            self._require_unchanged(before, await self.lab.view(), "a failure changes nothing")
        await self.check([run])
        if previews and command.action not in _UNPREDICTABLE:
            is_doubtful = is_full or "may need up to" in preview.process.stderr
            is_predicted = preview.succeeded == run.succeeded or (preview.succeeded and is_doubtful)
            details = preview.process.stderr + run.process.stderr
            require(is_predicted, "a dry run predicts the result", details)
        if run.succeeded:
            require(_is_done(run, self.view), "a command that exits 0 has done its work", command)
        return run

    def _require_unchanged(self, before: View, after: View, rule: str) -> None:
        require(before.summary() == after.summary(), rule, before.summary() ^ after.summary())

    async def run_pair(self, first: Command, second: Command, point: int) -> None:
        """Run the second command while the first is paused before its nth effect."""
        async with self._watched([first, second]):
            one = await self._start(first, pause_after=point)
            await one.process.paused_or_ended()
            self.log(f"  # paused before effect {point}" if one.process.is_paused else "  # ended")
            two = await self._start(second)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(two.process.paused_or_ended(), PAIR_WAIT_S)
            runs = await asyncio.gather(self._finish(one), self._finish(two))
        await self.check(runs)

    async def interrupt(self, command: Command, name: str, point: int) -> None:
        """Send a signal to a command before its nth effect."""
        async with self._watched([command]):
            run = await self._start(command, pause_after=point)
            await run.process.paused_or_ended()
            if run.process.is_paused:
                self.log(f"  # {name} before effect {point}")
                run.process.is_disturbed = True
                run.process.send(signal.Signals[name])
            await self._finish(run)
        await self.check([run])

    async def kill_server_during(self, command: Command, point: int) -> None:
        """Kill the server before its nth effect, or else while the command is about to end."""
        if (server := self.lab.server) is None:
            return
        server.pause_after(point)
        run = await self._start(command, pause_after=point + 6)
        run.process.is_disturbed = True
        waits = [asyncio.create_task(one.paused_or_ended()) for one in (server, run.process)]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        self.log(f"  # the server is killed before its effect {point}, or at the command's end")
        await self.stop_server("SIGKILL")
        await asyncio.wait(waits)
        await self._finish(run)
        await self._start_server()
        await self.check([run])

    async def cancel_deletion(self, command: Command, point: int) -> None:
        """Press Ctrl-C while the server deletes a snapshot, before the server's nth effect."""
        if (server := self.lab.server) is None:
            return
        async with self._watched([command]):
            server.pause_after(point)
            run = await self._start(command)
            waits = [asyncio.create_task(one.paused_or_ended()) for one in (server, run.process)]
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            server.pause_after(0)
            if server.is_paused:
                self.log(f"  # SIGINT before the server's effect {point}")
                run.process.is_disturbed = True
                run.process.send(signal.SIGINT)
                await asyncio.wait(waits, timeout=PAIR_WAIT_S)
            server.resume()
            for task in waits:
                task.cancel()
            await self._finish(run)
            await self._finish(await self._start(command, "--dry-run"))  # waits for the server
        await self.check([run])

    @contextlib.asynccontextmanager
    async def _watched(self, commands: Sequence[Command]) -> AsyncIterator[None]:
        """Let a host use the disks during maintenance, and watch the free space."""
        drive, actions = self.lab.data, {command.action for command in commands}
        free_bytes = lowest_bytes = drive.free_bytes
        units = {}
        if actions <= _MAINTENANCE:
            restored = [one for one in commands if one.action in _RESTORES]
            names = {name for one in restored for name in one.disks}
            if names <= self.view.disks.keys():  # otherwise a disk may be meant by an old name
                units = {one: await self._unit(one) for one in self.view.disks if one not in names}
        is_done = False

        async def use(unit: Unit, image: Image) -> None:
            for number in range(12):  # within the first 700 blocks, or timing would affect sizes
                if is_done:
                    break
                if free_bytes > 48 * MIB:
                    await self._write(unit, image, number * 59, 1)
                await unit.read(number * 59, 1)
                await asyncio.sleep(0.01 * number)

        async def watch() -> None:
            nonlocal lowest_bytes
            while not is_done:
                await asyncio.sleep(0.01)
                lowest_bytes = min(lowest_bytes, drive.free_bytes)

        users = (use(*found) for found in units.values() if found)
        background = asyncio.gather(watch(), *users, return_exceptions=True)
        try:
            yield
        finally:
            is_done = True
            errors = [error for error in await background if error]
        require(not errors, "maintenance does not make I/O fail", errors)
        # The product leaves at least a twentieth free. Below that, only a way out may take space.
        floor_bytes = drive.total_bytes // 50
        is_way_out = actions & (_REMOVALS | {"restore"}) and free_bytes < 2 * floor_bytes
        if "restore" in actions:  # it is a way out if it frees more than it has borrowed
            drive.settle()
            is_way_out = is_way_out or drive.free_bytes > free_bytes
        if actions <= _BULK and free_bytes <= 48 * MIB and not is_way_out:
            is_left = lowest_bytes >= min(floor_bytes, free_bytes - SLACK_BYTES)
            details = f"{free_bytes >> 10} KiB were free, then {lowest_bytes >> 10} KiB"
            require(is_left, "maintenance leaves space for hosts", details)

    # Hosts

    async def _unit(self, disk: str) -> tuple[Unit, Image] | None:
        unit, image = await self.hosts.unit(self.view, disk), self.model.image_of(self.view, disk)
        return (unit, image) if unit and image else None

    def _is_full(self, needed_bytes: int) -> bool:
        """Return whether a write may fail. Without holes, a VHDX block takes its whole size."""
        block_bytes = (32 if self.lab.data.kind == "exfat" else 2) * MIB
        return self.lab.data.free_bytes < needed_bytes + block_bytes + SLACK_BYTES

    async def _write(self, unit: Unit, image: Image, start: int, length: int) -> None:
        number = next(self._numbers)
        blocks = tuple(number << 16 | block for block in range(length))
        try:
            await unit.write(start, blocks, fua=number % 2 == 0)
        except CommandFailed as error:
            if is_conflict(error) and not image.is_reserved:
                return  # the reservation was made through another target
            require(self._is_full(length * BLOCK_BYTES), "hosts can write", error)
            self.log(f"  # {error}")
            await self._accept_partial(unit, image, start, blocks)
        else:
            image.write(start, blocks)

    async def _accept_partial(
        self, unit: Unit, image: Image, start: int, new: Sequence[int]
    ) -> None:
        """Check that each block has its old or its new data, and make that certain."""
        found, (old,) = await unit.read(start, len(new)), image.possible
        old += (0,) * (start + len(new))
        wrong = [n for n, block in enumerate(found) if block not in (new[n], old[start + n])]
        require(not wrong, "hosts read what they wrote", f"blocks {wrong[:3]} after {start}")
        image.write(start, found)

    def _extent(self, disk: str, position: float, length: int) -> tuple[int, int]:
        """Return a range of blocks. Most are in the first 4 MiB, so that disks can shrink."""
        blocks = self.view.served[disk]["size_bytes"] // BLOCK_BYTES
        length = min(length, blocks)
        return int(position**3 * (blocks - length)), length

    async def write(self, disk: str, position: float, length: int) -> None:
        if found := await self._unit(disk):
            start, length = self._extent(disk, position, length)
            self.log(f'# a host writes {length} blocks at {start} of disk "{disk}"')
            await self._write(*found, start, length)
            found[1].history = set(found[1].possible)

    async def trim(self, disk: str, position: float, length: int) -> None:
        if found := await self._unit(disk):
            start, length = self._extent(disk, position, length)
            self.log(f'# a host trims {length} blocks at {start} of disk "{disk}"')
            with contextlib.suppress(CommandFailed):  # a fixed disk does not support it
                await found[0].trim(start, length)
            await self._accept_partial(*found, start, (0,) * length)
            found[1].history = set(found[1].possible)

    async def reserve(self, disk: str) -> None:
        if found := await self._unit(disk):
            self.log(f'# a host reserves disk "{disk}"')
            try:
                await found[0].reserve()
            except ClientError as error:
                raise Violation("hosts can reserve", error) from error
            found[1].is_reserved = found[1].may_have_keys = True

    async def log_out(self) -> None:
        self.log("# the hosts log out")
        await self.hosts.disconnect()

    # The machine

    async def fill(self, drive: str, leave_mib: int) -> None:
        self.log(f"# another program fills {drive}/ until {leave_mib} MiB are free")
        getattr(self.lab, drive).fill(leave_mib * MIB)

    def _make_room(self) -> None:
        for drive in self.lab.drives:
            if (drive.path / "filler").exists():
                self.log(f"# the other program's file in {drive.path.name}/ is deleted")
                drive.fill(None)

    async def make_room(self) -> None:
        self._make_room()

    async def _start_server(self) -> None:
        self.log("# the server starts")
        await self.lab.start_server()

    async def stop_server(self, name: str = "SIGTERM") -> None:
        if self.lab.server is not None:
            self.log(f"# the server gets {name}")
            await self.hosts.disconnect(log_out=name == "SIGTERM")
            await self.lab.stop_server(signal.Signals[name])

    async def start(self) -> None:
        if self.lab.server is None:
            await self._start_server()
            await self.check()

    async def stop(self) -> None:
        await self.stop_server()
        await self.check()

    async def restart(self, name: str) -> None:
        def served() -> dict[str, object]:
            disks = self.view.served.items()
            return {
                name: (one["size_bytes"], one["reservations"]["type"])
                for name, one in disks
                if one["ready"]
            }

        await self.check()
        before = served()
        await self.stop_server(name)
        await self.start()
        require(before.items() <= served().items(), "a restart changes nothing", (before, served()))

    # The life of a lab

    async def succeed(self, action: str, **fields: object) -> None:
        """Run a command that nothing prevents."""
        run = await self.run(Command(action, fields))
        require(run.succeeded, f"`{action}` works", run.process.stderr)

    async def build(self) -> None:
        """Create the target and the first disks, which must be new whatever was there before."""
        random = Random(self.seed)
        self._make_room()
        if not hasattr(self, "view"):
            self.view = await self.lab.view()
        await self.start()
        await self.succeed("add-target", name=TARGET, allow=["*"])
        for name, size in (("quorum", "4MiB"), ("data", "8MiB")):
            image_format = random.choice(("vhdx", "vhdx", "vhd", "raw"))
            await self.succeed("create-disk", name=name, size=size, format=image_format)
            await self.write(name, 0, 700)


def _bytes(size: int | str) -> int:
    return size if isinstance(size, int) else int(size.removesuffix("MiB")) * MIB


def _is_done(run: Run, view: View) -> bool:
    """Return whether the effect of a successful command is visible."""
    fields, result = run.command.fields, run.process.result
    snapshots = [
        fields.get("snapshot") in [one["name"] for one in view.disks[name]["snapshots"]]
        for name in run.command.disks
        if name in view.disks
    ]
    match run.action:
        case "create-disk" | "clone" | "rename":
            return fields["name"] in view.disks
        case "attach":
            return result["disk"] in view.disks
        case "detach":
            return fields["disk"] not in view.disks
        case "delete-image":
            return Path(result["path"]) not in view.files
        case "grow":
            return view.disks[fields["disk"]]["size_bytes"] == _bytes(fields["size"])
        case "snapshot":
            return all(
                (fields["snapshot"], fields.get("description", ""))
                in [(one["name"], one.get("description") or "") for one in disk["snapshots"]]
                for name, disk in view.disks.items()
                if name in run.command.disks
            )
        case "run-backup-job" if job := view.snapshot_jobs.get(fields["name"]):
            taken = (
                sum(one.get("job") == fields["name"] for one in view.disks[name]["snapshots"])
                for name in job["disks"]
            )
            return all(1 <= number <= job["keep"] for number in taken) or "Kept" in str(result)
        case "restore":
            return all(snapshots)
        case "delete-snapshot":
            return not any(snapshots)
        case "backup":
            return Path(result["backup"]) in view.backups
        case "delete-backup":
            return Path(result["backup"]) not in view.backups
    return True
