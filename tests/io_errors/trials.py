"""Runs a scenario without a fault, and then with one, and judges what is left."""

import asyncio
import re
import shlex
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial

from tests.io_errors.access import require_no_intruder
from tests.io_errors.facts import Facts, Observer, differences, require_harmless
from tests.io_errors.faults import OUTAGES, Call, Fault
from tests.io_errors.lab import Lab, Saved
from tests.io_errors.scenarios import REFUSED, SCENARIOS, SERVE, Given, Scenario, Shell, Step
from tests.lifecycle.processes import Process, Violation, require

HANG_S = 90  # a trial takes about a second

_REMEDY = re.compile(r"(?:run:? |use:? |`)pyiscsi-target ([^`;\n]+)")
_NOT_REMEDIES = ("serve", "systemd", "install", "service")  # they would leave the lab
_MUST_REOPEN = "until the disk is opened again"
_NEIGHBORS = ("disks/golden.vhdx", "disks/child.vhdx")


@dataclass(frozen=True)
class Finding:
    scenario: str
    fault: Fault | None
    violation: Violation
    transcript: str

    def __str__(self) -> str:
        return f'"{self.scenario}": {self.violation}\n{self.fault}\n{self.transcript}'


class Trials:
    """The trials of one scenario. Call `prepare` first."""

    def __init__(self, lab: Lab, name: str, saved: Saved) -> None:
        self.name = name
        self.scenario: Scenario = SCENARIOS[name]
        self.calls: list[Call] = []
        """Those of the undisturbed run."""
        self._lab, self._saved = lab, saved
        self._observer = Observer(lab)
        self._before: Facts = {}
        self._after: Facts = {}
        self._served: Facts = {}
        self._versions: tuple[object, object] = (None, None)

    async def prepare(self) -> None:
        """Run the scenario without a fault, and check that it does what it claims."""
        self._lab.fault = None
        try:
            await self._begin()
            self._observer.name_existing()
            self._before = await self._observer.stored() | await self._observer.backed_up()
            has_succeeded = await self._operate()
            self.calls = self._lab.calls()
            self._after = await self._facts()
            self._served = await self._observer.served()
            await self._check_access()
            self._lab.require_no_crash()
            details = f"{self.name}\n{self._lab.transcript()}"
        finally:
            await self._lab.kill_all()
        assert has_succeeded == (self.scenario.changes is not REFUSED), details
        changed = differences(self._before, self._after)
        patterns = [*filter(None, (self.scenario.changes or "").split(", "))]
        for name in changed:
            assert any(map(partial(fnmatchcase, name), patterns)), (changed, details)
        for pattern in patterns:
            assert any(fnmatchcase(name, pattern) for name in changed), (changed, details)

    async def run(self, fault: Fault) -> Finding | None:
        if fault.extent != "once" and fault.call.path.startswith(self.scenario.may_be_dead):
            fault = fault._replace(extent="once")
        if fault.extent == "drive" and self.scenario.command.startswith("disk delete-image"):
            fault = fault._replace(extent=max(OUTAGES))  # the image of a dead drive is given up
        self._lab.fault = fault
        return await self._finding(self._with_fault())

    async def run_among(self, *obstacles: Step) -> Finding | None:
        """Check that harmless obstacles do not change the result."""
        self._lab.fault = None
        return await self._finding(self._with_obstacles(obstacles))

    async def _finding(self, trial) -> Finding | None:
        try:
            try:
                async with asyncio.timeout(HANG_S):
                    await trial
            except TimeoutError:
                raise Violation("nothing hangs") from None
        except Violation as violation:
            return Finding(self.name, self._lab.fault, violation, self._lab.transcript())
        finally:
            await self._lab.kill_all()
        return None

    async def _begin(self, *obstacles: Step) -> None:
        lab, scenario = self._lab, self.scenario
        lab.load(self._saved)
        for step in obstacles:
            await do(lab, step)
        if scenario.has_server:
            await lab.start_server(runs_jobs=scenario.command.startswith("schedule"))
            require(lab.server, "the server starts")
        if scenario.meanwhile:
            await do(lab, scenario.meanwhile)
        self._versions = self._current_versions()

    def _current_versions(self) -> tuple[object, object]:
        return self._lab.version("system", "disks", "extra"), self._lab.version("vault")

    async def _operate(self) -> bool:
        """Run the operation while faults may happen. Returns whether it has reported success."""
        with self._lab.armed():
            if self.scenario.command != SERVE:
                return (await self._lab.run(self.scenario.command)).status == 0
            await self._lab.start_server()
            await self._lab.wait_until_idle()
        return len(await self._observer.served()) == 2

    async def _facts(self) -> Facts:
        """Return the lab's facts. Drives without a change since `_begin` are not read again."""
        stored, vault = self._current_versions()
        is_in_vault = re.compile("backup|release").match
        facts = {name: value for name, value in self._before.items() if not is_in_vault(name)}
        if stored != self._versions[0]:
            facts = await self._observer.stored()
        if vault != self._versions[1]:
            facts |= await self._observer.backed_up()
        else:
            facts |= {name: value for name, value in self._before.items() if is_in_vault(name)}
        if "alert" not in self._before:  # a copy that cannot be read may count as damaged
            facts.pop("alert", None)
        if self.scenario.command == SERVE:
            facts |= await self._observer.served()
        return facts

    async def _with_obstacles(self, obstacles: tuple[Step, ...]) -> None:
        await self._begin(*obstacles)
        has_succeeded = await self._operate()
        self._lab.require_no_crash()
        is_right = has_succeeded == (self.scenario.changes is not REFUSED)
        require(is_right, "a harmless obstacle changes no status")
        facts = await self._facts()
        wrong = differences(self._after, facts)
        wrong = {name: pair for name, pair in wrong.items() if "unrelated" not in name}
        require(not wrong, "a harmless obstacle changes no result", wrong)

    async def _with_fault(self) -> None:
        lab, scenario = self._lab, self.scenario
        await self._begin()
        has_succeeded = await self._operate()
        operation = lab.log[-1]
        facts = await self._facts()
        await self._check_access()
        if has_succeeded:
            require(scenario.changes is not REFUSED, "a guard refuses")
            wrong = differences(self._after, facts)
            require(not wrong, "status 0 means that the job is done", wrong)
        require_harmless(facts, self._before, self._after, scenario.in_flux)
        lab.require_no_crash()
        if scenario.command == SERVE and self._has_only_hit_neighbor():
            require(has_succeeded, "a disk starts whatever its neighbors' errors")
        # If nothing has changed, a repetition would be the undisturbed run.
        is_untouched = lab.server is None and self._current_versions() == self._versions
        if scenario.has_server:
            await lab.wait_for_reopening()
        if not (has_succeeded or scenario.changes is REFUSED or is_untouched):
            await self._finish(operation, facts)
            await self._check_access()
        if has_succeeded and scenario.has_server and not scenario.is_restricted:
            # A recovery leaves its targets disabled if a later backup may be unreadable.
            for command in re.findall(r"run: pyiscsi-target (target enable .*)", operation.stderr):
                await lab.run(command)
        if scenario.has_server:
            await self._require_served_disks()
        lab.require_no_crash()

    async def _check_access(self) -> None:
        if self.scenario.is_restricted:
            await require_no_intruder(self._lab)

    def _has_only_hit_neighbor(self) -> bool:
        fault = self._lab.fault
        if fault is None or fault.extent not in ("once", "file"):
            return False
        return fault.call.path in _NEIGHBORS

    async def _finish(self, first: Process, facts: Facts) -> None:
        """Do what an operator would after the drive is back: repeat, and paste the remedies."""
        lab = self._lab
        if self.scenario.command == SERVE:
            await lab.stop_server()
            await lab.start_server()
            facts = await self._facts()
        elif not self._missing(facts):
            for words in _remedies(first):
                if words[0] == "reload" and lab.server is not None:  # only the file has changed
                    await lab.run_words([*words, "--force"])
        else:
            if lab.fault and lab.fault.extent != "once":
                for command in self.scenario.by_hand:
                    await (do(lab, command) if isinstance(command, Shell) else lab.run(command))
            second = await lab.run_words([*first.arguments])
            if _MUST_REOPEN in second.stderr and lab.server is not None:
                await lab.stop_server()
                await lab.start_server(runs_jobs=first.arguments[0] == "schedule")
                second = await lab.run_words([*first.arguments])
            remedies = _remedies(second) or _remedies(first) if second.status else []
            for words in remedies:
                await lab.run_words(words)
            facts = await self._facts()
            if remedies and self._missing(facts):
                await lab.run_words([*first.arguments])
                facts = await self._facts()
        missing = self._missing(facts)
        require(not missing, "repeating the command or its remedy does the job", missing)

    def _missing(self, facts: Facts) -> dict[str, object]:
        wrong = differences(self._after, facts)
        if self._lab.fault is not None and self._lab.fault.extent != "once":
            # An image that could not be examined may have been replaced, so its hosts are stale.
            extra = [name for name in wrong if name.startswith("stale") and name not in self._after]
            wrong = {name: pair for name, pair in wrong.items() if name not in extra}
        if "new" in (self.scenario.changes or "") and "backup [12]" in self.scenario.changes:
            # If the first run has made a backup too, one more of the old ones has expired.
            is_second = len([*self._lab.root.glob("vault/backups/2*")]) == 2
            if is_second and not any(name.startswith("backup 3") for name in facts):
                wrong = {name: pair for name, pair in wrong.items() if "backup 3" not in name}
        return dict(wrong)

    async def _require_served_disks(self) -> None:
        """Check that the running server agrees with its files. A disk may still be offline."""
        if self.scenario.changes is REFUSED:
            served = await self._observer.served()
            wrong = {
                name: served[name] for name in served if served[name] != self._served.get(name)
            }
        else:
            wrong = differences(self._served, await self._observer.served())
        require(not wrong, "hosts find the disks as intended", wrong)


def _remedies(process: Process) -> list[list[str]]:
    lines = dict.fromkeys(_REMEDY.findall(process.stdout + process.stderr))
    commands = (shlex.split(line.removesuffix(".")) for line in lines)
    return [words for words in commands if words[0] not in _NOT_REMEDIES]


async def do(lab: Lab, step: Step) -> None:
    if isinstance(step, Shell):
        lab.shell(step.script)
    elif isinstance(step, str):
        process = await lab.run(step)
        assert process.status == 0, lab.transcript()
    else:
        await step(lab)


class Workshop:
    """Builds each lab, and prepares each scenario, only once."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self._saved: dict[Given | None, Saved] = {None: lab.save()}
        self._trials: dict[str, Trials] = {}

    async def trials(self, name: str) -> Trials:
        if name not in self._trials:
            trials = Trials(self.lab, name, await self.build(SCENARIOS[name].given))
            await trials.prepare()
            self._trials[name] = trials
        return self._trials[name]

    async def build(self, given: Given | None) -> Saved:
        if given is not None and given not in self._saved:
            self.lab.load(await self.build(given.base))
            self.lab.fault = None
            try:
                for step in given.steps:
                    await do(self.lab, step)
            finally:
                await self.lab.kill_all()
            self._saved[given] = self.lab.save()
        return self._saved[given]
