"""Simulate the life of a lab: `python -m tests.lifecycle --help`. This needs root.

The simulation runs in its own mount, network and PID namespaces, so no command can reach another
machine, and no mount or process outlives it.
"""

import argparse
import asyncio
import os
import secrets
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import count, islice
from pathlib import Path
from random import Random

from pyiscsi_target.client import ClientError
from scripts.deletion import temporary_directory
from tests.lifecycle import ages, events, rebuilds
from tests.lifecycle.cycles import CYCLES, repeat
from tests.lifecycle.drives import in_memory, run
from tests.lifecycle.lab import NOBODY, Layout, new_lab
from tests.lifecycle.model import Model
from tests.lifecycle.processes import Launcher, Violation, launching
from tests.lifecycle.roads import routine
from tests.lifecycle.roads import steps as roads
from tests.lifecycle.roads.cluster import Cluster
from tests.lifecycle.roads.trials import Steering, Trial
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.steps import NEVER_SUCCEED, Chooser, Step, Steps
from tests.lifecycle.webhook import start_webhook
from tests.support.system.capabilities import CANNOT, FUSE, LOOP_DEVICES, NAMESPACES

ROOT = Path(__file__).resolve().parents[2]
UNSHARE = (
    "unshare",
    "--mount",
    "--net",
    "--uts",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
)
# Otherwise most of the time goes into page faults for buffers that are freed immediately.
REUSE_MEMORY = "glibc.malloc.mmap_threshold=33554432:glibc.malloc.trim_threshold=268435456"
LONG_RUN_MINUTES = 10

# The last digit of a seed selects its kind. Seeds that differ only there share an aged lab.
FAMILY = 10
CYCLE, NEW_LAB, TOUR, SURVEY = 0, 1, 2, 3
CLUSTERS = range(6, FAMILY)
# The two digits before that select the theme of a cluster, or the routine of a healthy lab.
THEME_PERIOD = 100 * FAMILY
ROUTINE = 99
THEMES = (*range(len(roads.THEMES)), ROUTINE)


def theme_of(seed: int) -> int:
    digits = seed % THEME_PERIOD // FAMILY
    return ROUTINE if digits == ROUTINE else digits % len(roads.THEMES)


@dataclass
class Life:
    """The record of one simulation."""

    steps: list[Step] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    violation: Violation | None = None
    trials: Counter[Trial] = field(default_factory=Counter)


@dataclass
class Runner:
    launcher: Launcher
    root: Path
    saved: Path
    """Holds the drives of the most recent aged lab."""
    options: argparse.Namespace
    successes: Counter[str] = field(default_factory=Counter)
    _aged: dict[int, Model] = field(default_factory=dict)

    async def live(self, seed: int, replayed: Iterable[Step] | None = None) -> Life:
        """Set up the lab of a seed, and run its steps or the `replayed` ones."""
        family, kind = divmod(seed, FAMILY)
        if kind in CLUSTERS:
            layout = Layout("ext4", "ext4", "ext4", (NOBODY, 0)[seed % 2], "system/etc/config.toml")
            return await self._live(seed, layout, None, replayed, Cluster)
        if kind in (CYCLE, NEW_LAB):
            layout = Layout.choose(seed + family, needs_snapshots=kind == CYCLE)
            return await self._live(seed, layout, None, replayed)
        layout = Layout.choose(family, needs_snapshots=True)
        if family not in self._aged:
            steps = [Step(ages.age, family), Step(self._save, family)]
            if (life := await self._live(seed, layout, None, steps)).violation:
                return life
        return await self._live(seed, layout, deepcopy(self._aged[family]), replayed)

    async def _save(self, simulation: Simulation, family: int) -> None:
        await events.stop(simulation)
        simulation.lab.save(self.saved)
        self._aged = {family: simulation.model}

    def _steps(self, seed: int, simulation: Simulation) -> Steps:
        if not isinstance(simulation, Cluster):
            return self._lab_steps(seed, simulation)
        if theme_of(seed) == ROUTINE:
            return routine.steps(seed)
        return roads.steps(simulation, seed, theme_of(seed), self.options.steps // 2)

    def _lab_steps(self, seed: int, simulation: Simulation) -> Steps:
        random, (family, kind) = Random(seed), divmod(seed, FAMILY)
        chooser = Chooser(random, simulation)
        yield Step(ages.build, seed) if kind in (CYCLE, NEW_LAB) else Step(events.start)
        if kind == CYCLE:
            yield Step(repeat, [*CYCLES][family % len(CYCLES)])
        elif kind == TOUR:
            yield from chooser.tour(is_quick=self.options.quick)
        elif kind == SURVEY:
            yield from chooser.survey()
        else:
            if random.random() < 0.3:  # only a little more than the reserve
                yield Step(events.fill, "data", random.randint(60, 80))
            yield from islice(chooser.steps(), self.options.steps)
            yield Step(events.restart, "SIGTERM")
            if kind % 3 == NEW_LAB:
                if random.random() < 0.5:
                    yield from (Step(events.fill, drive, 0) for drive in ("data", "vault"))
                yield Step(rebuilds.rebuild, seed)

    async def _live(
        self,
        seed: int,
        layout: Layout,
        aged: Model | None,
        steps: Iterable[Step] | None,
        kind: type[Simulation] = Simulation,
    ) -> Life:
        life = Life()

        def log(line: str) -> None:
            life.log.append(line.replace(f"{self.root}/", ""))
            if self.options.verbose:
                print(life.log[-1], flush=True)

        log(f"# {'an aged' if aged else 'a new'} lab: {layout}")
        async with new_lab(self.launcher, self.root, layout, aged and self.saved) as lab:
            simulation = kind(lab, aged or Model(self.root), log)
            try:
                simulation.view = await lab.view()
                for step in self._steps(seed, simulation) if steps is None else steps:
                    life.steps.append(step)
                    await step.perform(simulation)
            except Violation as violation:
                life.violation = violation
            except ClientError as error:
                life.violation = Violation("hosts can use their disks", error)
            except Exception:
                life.violation = Violation("the state can be inspected", traceback.format_exc())
            finally:
                await simulation.disconnect()
            self.successes += simulation.successes
            if isinstance(simulation, Cluster):
                life.trials = +simulation.trials
            if life.violation and lab.server is not None:
                lines = lab.server.stderr.splitlines()
                life.log += [f"# server: {one}" for one in lines if "level=info" not in one][-3:]
        return life

    def report_successes(self) -> list[str]:
        """Print how often each action has succeeded. Returns those that never did, but should."""
        for action in sorted({*self.launcher.actions, *self.successes}):
            excuse = f"  ({NEVER_SUCCEED[action]})" if action in NEVER_SUCCEED else ""
            print(f"{self.successes[action]:6} {action}{excuse}")
        return sorted(self.launcher.actions.keys() - self.successes.keys() - NEVER_SUCCEED.keys())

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


def new_seeds(minutes: float, steering: Steering, *, only_clusters: bool) -> Iterator[int]:
    """Yield seeds for this long. Clusters get half of the time, although their lives are short."""
    first = secrets.randbelow(10**8) * FAMILY + TOUR
    labs = (seed for seed in count(first) if seed % FAMILY not in CLUSTERS)
    clusters = _cluster_seeds(steering)
    used_s = dict.fromkeys([clusters] if only_clusters else [labs, clusters], 0.0)
    while sum(used_s.values()) < minutes * 60:
        seeds, started_s = min(used_s, key=used_s.get), time.monotonic()
        yield next(seeds)
        used_s[seeds] += time.monotonic() - started_s


def _cluster_seeds(steering: Steering) -> Iterator[int]:
    while True:
        base = secrets.randbelow(10**6) * THEME_PERIOD
        yield base + steering.next_theme() * FAMILY + secrets.choice(CLUSTERS)


def report_trials(trials: Counter[Trial], *, lists_all: bool) -> None:
    for trial in Trial:
        if lists_all or trials[trial]:
            print(f"{trials[trial]:6} {trial}", flush=True)


async def simulate(options: argparse.Namespace, root: Path, saved: Path) -> int:
    """Run the seeds, and return the number of failures."""
    failures = 0
    steering = Steering(THEMES)
    trials: Counter[Trial] = Counter()
    new = new_seeds(options.minutes, steering, only_clusters=options.clusters)
    async with await start_webhook(), launching(options.checkout.resolve()) as launcher:
        runner = Runner(launcher, root, saved, options)
        for seed in options.seeds or new:
            life = await runner.live(seed)
            trials += life.trials
            if seed % FAMILY in CLUSTERS:
                steering.record(theme_of(seed), life.trials)
            if life.violation is None:
                print(f"seed {seed}: passed {len(life.steps)} steps", flush=True)
                report_trials(life.trials, lists_all=False)
                continue
            failures += 1
            life = await runner.shorten(seed, life)
            print(f"seed {seed}: FAILED: {life.violation}".replace(f"{root}/", ""))
            print(*(f"    {line}" for line in life.log), sep="\n")
            print(f'To repeat it, run: make test-lifecycle ARGS="{seed}"', flush=True)
            if not options.keep_going:
                return failures
    if not options.seeds:
        print("\nHow often each action has succeeded:")
        missing = runner.report_successes()
        print("\nHow often the rules of clusters were put to the test:")
        report_trials(trials, lists_all=True)
        if missing and options.minutes >= LONG_RUN_MINUTES and not options.clusters:
            print(f"FAILED: these actions never succeeded: {', '.join(missing)}")
            failures += 1
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.lifecycle", description=__doc__)
    parser.add_argument("seeds", nargs="*", type=int, help="default: new ones")
    parser.add_argument("--minutes", type=float, default=2, help="how long to start new seeds")
    parser.add_argument("--clusters", action="store_true", help="start only seeds of clusters")
    parser.add_argument("--steps", type=int, default=40, help="random steps for each seed")
    parser.add_argument("--quick", action="store_true", help="cut the power after fewer actions")
    parser.add_argument("--shorten", type=int, default=25, help="replays to shorten a failure")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="the code to test")
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    parser.add_argument("--verbose", action="store_true", help="print each step")
    options = parser.parse_args()
    if os.getppid():  # the first process of a PID namespace has no parent
        for capability in (NAMESPACES, LOOP_DEVICES, FUSE):
            if not capability.is_available:
                parser.error(f"{CANNOT} {capability.action}: run it as root, outside a container")
        os.environ["GLIBC_TUNABLES"] = REUSE_MEMORY
        os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, "-m", "tests.lifecycle", *sys.argv[1:]])
    run("ip", "link", "set", "lo", "up")
    with temporary_directory(prefix="lifecycle-", dir="/tmp") as directory:
        os.chmod(directory, 0o755)
        with in_memory(saved := Path(directory, "aged")):
            sys.exit(min(1, asyncio.run(simulate(options, Path(directory, "lab"), saved))))


main()
