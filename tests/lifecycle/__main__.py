"""Simulate the life of a lab: `python -m tests.lifecycle --help`. This needs root.

The simulation runs in its own mount, network and PID namespaces, so no command can reach another
machine, and no mount or process outlives it.
"""

import argparse
import asyncio
import os
import secrets
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from random import Random

from pyiscsi_target.client import ClientError
from tests.lifecycle import cycles, rebuilds
from tests.lifecycle.cycles import CYCLES
from tests.lifecycle.drives import run
from tests.lifecycle.lab import Layout, new_lab
from tests.lifecycle.processes import Launcher, Violation, launching
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.steps import Chooser, Step

ROOT = Path(__file__).resolve().parents[2]
UNSHARE = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")


@dataclass
class Life:
    """The record of one simulation."""

    steps: list[Step] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    violation: Violation | None = None


@dataclass
class Runner:
    launcher: Launcher
    root: Path
    options: argparse.Namespace

    async def live(self, seed: int, replayed: Sequence[Step] | None = None) -> Life:
        """Build a lab, and run the steps of a seed or the `replayed` ones."""
        random, life = Random(seed), Life()

        def log(line: str) -> None:
            life.log.append(line.replace(f"{self.root}/", ""))
            if self.options.verbose:
                print(life.log[-1], flush=True)

        async def perform(step: Step) -> None:
            life.steps.append(step)
            owner = next(one for one in (Simulation, rebuilds, cycles) if hasattr(one, step.kind))
            await getattr(owner, step.kind)(simulation, *step.arguments)

        layout, cycle = Layout.choose(random), [*CYCLES][seed // 8 % len(CYCLES)]
        if seed % 8 == 0 and (cycle, layout.data) == ("snapshots", "exfat"):
            layout = replace(layout, data="ext4")  # snapshots need hard links
        log(f"# {layout}")
        async with new_lab(self.launcher, self.root, layout) as lab:
            simulation, chooser = Simulation(lab, seed, log), Chooser(random, lab)
            try:
                await simulation.build()
                if replayed is not None:
                    for step in replayed:
                        await perform(step)
                elif seed % 8 == 0:
                    await perform(Step("repeat", (cycle,)))
                else:
                    for _ in range(self.options.steps):
                        await perform(chooser.step(simulation.view))
                    await perform(Step("restart", ("SIGTERM",)))
                    if random.random() < 0.5:
                        await perform(Step("fill", ("data", 0)))
                        await perform(Step("fill", ("vault", 0)))
                    await perform(Step("rebuild"))
            except Violation as violation:
                life.violation = violation
            except ClientError as error:
                life.violation = Violation("hosts can use their disks", error)
            except Exception:
                life.violation = Violation("the state can be inspected", traceback.format_exc())
            finally:
                await simulation.hosts.disconnect(log_out=False)
            if life.violation and lab.server is not None:
                warnings = [
                    one for one in lab.server.stderr.splitlines() if "level=info" not in one
                ]
                life.log += [f"# server: {line}" for line in warnings[-3:]]
        return life

    async def shorten(self, seed: int, life: Life) -> Life:
        """Omit ever smaller groups of steps, as long as the same rule is broken."""
        assert life.violation is not None
        attempts, size = self.options.shorten, max(1, len(life.steps) // 2)
        while size and attempts:
            start = 0
            while start < len(life.steps) - 1 and attempts:
                attempts -= 1
                rest = life.steps[min(start + size, len(life.steps) - 1) :]
                shorter = await self.live(seed, life.steps[:start] + rest)
                if shorter.violation and shorter.violation.rule == life.violation.rule:
                    life = shorter
                else:
                    start += size
            size //= 2
        return life


async def simulate(options: argparse.Namespace, root: Path) -> int:
    """Run the seeds, and return the number of failures."""
    end_s = time.monotonic() + options.minutes * 60
    failures = 0
    async with launching(options.checkout.resolve()) as launcher:
        runner = Runner(launcher, root, options)
        for seed in options.seeds or count(secrets.randbelow(10**9)):
            if not options.seeds and time.monotonic() > end_s:
                break
            life = await runner.live(seed)
            if life.violation is None:
                print(f"seed {seed}: passed {len(life.steps)} steps", flush=True)
                continue
            failures += 1
            life = await runner.shorten(seed, life)
            print(f"seed {seed}: FAILED: {life.violation}".replace(f"{root}/", ""))
            print(*(f"    {line}" for line in life.log), sep="\n")
            print(f'To repeat it, run: make test-lifecycle ARGS="{seed}"', flush=True)
            if not options.keep_going:
                break
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.lifecycle", description=__doc__)
    parser.add_argument("seeds", nargs="*", type=int, help="default: new ones")
    parser.add_argument("--minutes", type=float, default=2, help="how long to start new seeds")
    parser.add_argument("--steps", type=int, default=40, help="random steps for each seed")
    parser.add_argument("--shorten", type=int, default=25, help="replays to shorten a failure")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="the code to test")
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    parser.add_argument("--verbose", action="store_true", help="print each step")
    options = parser.parse_args()
    if os.geteuid():
        parser.error("mounting file systems needs root")
    if os.getppid():  # the first process of a PID namespace has no parent
        os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, "-m", "tests.lifecycle", *sys.argv[1:]])
    run("ip", "link", "set", "lo", "up")
    with tempfile.TemporaryDirectory(prefix="lifecycle-", dir="/tmp") as directory:
        os.chmod(directory, 0o755)
        sys.exit(min(1, asyncio.run(simulate(options, Path(directory, "lab")))))


main()
