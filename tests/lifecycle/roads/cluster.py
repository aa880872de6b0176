"""Runs commands against a cluster, and derives from their arguments what they may change."""

import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path
from random import Random

from pyiscsi_target.client import CommandFailed, Initiator, Session
from pyiscsi_target.disks.disk import RETRY_INTERVAL_S
from pyiscsi_target.storage.snapshot_names import snapshot_path
from tests.lifecycle.commands import Command, Run
from tests.lifecycle.content import Content, trimmed
from tests.lifecycle.events import RETRIES
from tests.lifecycle.hosts import STRANGER, Unit
from tests.lifecycle.lab import Lab, View, short
from tests.lifecycle.maintenance import RESTORES
from tests.lifecycle.model import Model
from tests.lifecycle.processes import TIMEOUT_S, Json, require, until
from tests.lifecycle.roads.disks import (
    DELETED,
    NOTHING_LOST,
    RENAMED,
    Disk,
    Moments,
    Site,
    require_one_moment,
)
from tests.lifecycle.roads.nodes import NO_UNFLUSHED_CACHE, Node
from tests.lifecycle.roads.trials import Trial
from tests.lifecycle.roads.vault import Vault
from tests.lifecycle.simulation import Simulation, suggestions
from tests.lifecycle.values import TARGET

OWN_DATA = "a restore never returns a live copy's data by default"
PRIVATE = "private"  # a target without disks, to which the operator restricts the access
_USED_BLOCKS = 4
_ONLY_COPY_TRIALS = {
    "detach": Trial.ONLY_COPY_DETACHED,
    "stop": Trial.ONLY_COPY_STOPPED,
    **dict.fromkeys((*RESTORES, "change-disk", "grow"), Trial.ONLY_COPY_CHANGED),
}
_PARENT_TRIALS = {
    **dict.fromkeys(("grow", "disk resize"), Trial.PARENT_RESIZED),
    **dict.fromkeys(("attach", "disk compact", "restore", "snapshot"), Trial.PARENT_CHANGED),
    **dict.fromkeys(("delete-image", "delete-snapshot", "delete-backup"), Trial.PARENT_DELETED),
}
_RETRY_WAIT_S = 3 * RETRY_INTERVAL_S
_MAX_ADVICE = 4  # commands in a row that only print another one


class Cluster(Simulation):
    """A simulation that continues while disks are missing, not ready or deleted."""

    def __init__(self, lab: Lab, model: Model, log) -> None:
        super().__init__(lab, model, log)
        self.trials: Counter[Trial] = Counter()
        self.site, self.vault = Site(lab.root, lab.machine), Vault(self.trials)
        self.target = TARGET
        """The short name of the target that the nodes use."""
        self.twin: Site | None = None
        self.nodes: list[Node] = []
        self.dead_sessions: list[Session] = []
        """The sessions of nodes that were powered off, which the server may still have."""
        self.writers: dict[Disk, Node] = {}
        """The node that has ever written to each disk without FUA. It is always the same one."""
        self.moments: Moments = [{}]
        self.online: dict[str, Content] = {}
        """What the server has served after the last step."""
        self.wwns: set[str] = set()
        self.lengths: dict[tuple[str, bool], int] = {}
        """The effects of each action and of its server, by whether a server was running."""
        self.random = Random(0)
        self.side_random = Random(0)
        """For the cache settings and the access rules, so that they change no other choice."""
        self.changes_caches = False
        self._advice = 0

    def luns(self, target: str | None = None) -> dict[int, str]:
        table = self.view.target(target or self.target) or {}
        return {int(lun): name for lun, name in table.get("luns", {}).items()}

    def _current_moment(self) -> dict[str, set[Content]]:
        return {name: disk.contents for name, disk in self.site.disks.items()}

    def note_moment(self) -> None:
        self.moments.append(self._current_moment())

    # What is at stake

    def only_copies(self) -> list[str]:
        """Return the disks that the server serves from a deleted file."""
        served = self.site.named(self.online if self.lab.server is not None else ())
        return [name for name, disk in served.items() if self.site.has_lost(disk.path, DELETED)]

    def has_newest_backup_of_twin(self) -> bool:
        backups = self.vault.contents
        return bool(backups) and self.vault.makers[max(backups)] is self.twin

    def has_only_distant_children(self, path: Path) -> bool:
        """Return whether a parent's children are all detached, and on the second drive."""
        attached = self.site.named(self.view.disks).values()
        children = self.site.children_of(path)
        are_distant = all(self.site.is_on_second_drive(child.path) for child in children)
        return bool(children) and are_distant and not any(child in attached for child in children)

    def reverts_whole_group(self, command: Command) -> bool:
        """Return whether a restore must give other content to each one of several disks."""
        disks = self.site.named(command.disks)
        if len(disks) < 2 or "alone" in command.fields or disks.keys() - self.view.disks.keys():
            return False
        if any(disk.may_be_unreadable for disk in disks.values()):
            return False
        sources = {name: self._sources(command, name) for name in disks}
        return all(sources[name] - disk.contents for name, disk in disks.items())

    def _trials_of(self, command: Command) -> Iterator[Trial]:
        action, fields, site = command.action, command.fields, self.site
        disks = site.named([fields["name"]] if action == "delete-image" else command.disks)
        is_unused = all(node.session is None for node in self.nodes)
        is_forced = bool(fields.get("force") or fields.get("connected"))
        if action in RESTORES and (is_unused or is_forced):
            if disks.keys() < {*self.luns().values()} and not fields.get("alone"):
                yield Trial.SPLIT_GROUP
            elif action == "restore-disk" and self.has_newest_backup_of_twin():
                is_chosen_by_user = self.lab.root / fields["folder"] in self.vault.contents
                newest = self.vault.contents[max(self.vault.contents)]
                if not is_chosen_by_user and disks.keys() <= newest.keys():
                    yield Trial.TWIN_BACKUP
        has_only_copy = not (disks or site.disks).keys().isdisjoint(self.only_copies())
        if has_only_copy and action in _ONLY_COPY_TRIALS and is_unused and not fields.get("force"):
            yield _ONLY_COPY_TRIALS[action]
        files = [disk.path for disk in disks.values()]
        if action == "delete-snapshot":
            files = [snapshot_path(file, fields["snapshot"]) for file in files]
        elif action == "delete-backup":
            files = [self.lab.root / folder for folder in command.folders]
        parents = [*filter(site.children_of, files)]
        served = site.named(self.online).values()
        is_locked = any(child in served for file in parents for child in site.children_of(file))
        if parents and not is_locked and (trial := _PARENT_TRIALS.get(action)):
            are_absent = site.is_unplugged and all(map(self.has_only_distant_children, parents))
            yield Trial.ABSENT_CHILD if are_absent and trial is Trial.PARENT_DELETED else trial

    # What commands may change

    async def start(self, command: Command, *options: str, pause_after: int = 0) -> Run:
        if "--dry-run" not in options:
            self.trials.update(self._trials_of(command))
        if command.action in (*RESTORES, "reload") and command.fields.keys() & {
            "force",
            "connected",
        }:
            for node in self.nodes:  # the operator says that the connected ones have unmounted
                if node.session is not None and not node.is_away:
                    node.unmount(self.site.named(command.disks).values())
        return await super().start(command, *options, pause_after=pause_after)

    async def _apply(self, run: Run, before: View) -> None:
        site, fields = self.site, run.fields
        disks = site.named(run.command.disks)
        if run.action in RESTORES and not fields.keys() & {"as_copy", "name"}:
            if run.action == "restore-disk":
                disks = self._note_backup_restore(run, before)
            self.replace({name: self._sources(run.command, name) for name in disks}, run.succeeded)
            # A rescued snapshot has no ID, which would show that it belongs to another moment.
            is_rescued = run.action == "restore" and any(
                site.has_lost(snapshot_path(disk.path, fields["snapshot"]))
                for disk in disks.values()
            )
            if fields.get("alone") or is_rescued:
                self.note_moment()
            if fields.get("with_reservations"):
                self._excuse_nodes(disks.values())
        elif run.action == "disk create":  # the manual lists that hosts are not protected from it
            self.replace({name: {()} for name in disks}, is_certain=False)
            self.note_moment()
            self._excuse_nodes(disks.values())
        elif run.action in ("snapshot", "delete-snapshot"):
            for file in (snapshot_path(disk.path, fields["snapshot"]) for disk in disks.values()):
                is_deleted = run.action == "delete-snapshot" and await site.read(file) is None
                if is_deleted or file not in before.files:
                    site.files.pop(file, None)
                    site.unreported.discard(file)
                if run.action == "snapshot" and not (run.succeeded or file in before.files):
                    site.unreported.add(file)
        elif run.action == "delete-image":
            paths = {name: disk.path for name, disk in site.disks.items()}  # some are unplugged
            paths |= {entry["name"]: entry["path"] for entry in before.listing["detached"]}
            path = Path(paths[fields["name"]])
            for disk in site.named([str(path)]).values():
                disk.may_be_unreadable = True
            for file in [*site.files]:
                if file == path or file.match(f"{path.with_suffix('')}@*"):
                    del site.files[file]
        elif run.action in ("detach", "stop") and fields.get("force"):
            await site.give_up((disks or site.disks).values())
        elif run.action == "forget-destination" and self.twin and not run.command.disks:
            site.backups |= self.twin.backups  # the operator says that it no longer runs
            self.twin = None
        elif run.action.startswith("clear-lost"):  # two actions share this command line
            for node in (node for node in self.nodes if node.initiator.name in fields.values()):
                if node.session is not None:  # any other node is only retired
                    self._clear(node)

    def _note_backup_restore(self, run: Run, before: View) -> dict[str, Disk]:
        """Note what a restore from a backup does besides writing. Returns its disks."""
        site, names = self.site, run.command.disks
        for name in (self.view.disks.keys() & names) - site.disks.keys():
            # Its former image is attached as another disk.
            site.disks[name] = Disk(Path(self.view.disks[name]["path"]))
        disks, backups = site.named(names), self._backups_for(run.command)
        having = [path for path in backups if self.vault.contents[path].keys() & disks.keys()]
        if not having:
            return disks
        source = max(having)
        if not run.succeeded:
            site.awaited |= {disks[name].path: source for name in disks if name in before.disks}
        if before.disks.keys().isdisjoint(disks):
            # A deleted disk has the group that the backup has recorded, without any later disks.
            saved = {name: {content} for name, content in self.vault.contents[source].items()}
            self.moments.append(self._current_moment() | saved)
        return disks

    def _clear(self, node: Node) -> None:
        """Excuse a node for what has happened so far. Later changes must still make it stale."""
        current = {lun: self.site.disks.get(name) for lun, name in self.luns().items()}
        moved = {disk for lun, disk in node.mounts.items() if current.get(lun) is not disk}
        node.unmount(node.stale | node.exposed | moved)

    def _excuse_nodes(self, disks: Collection[Disk]) -> None:
        for node in self.nodes:
            node.unmount(disks)

    def _sources(self, command: Command, name: str) -> set[Content]:
        """Return what a restore may give a disk."""
        if command.action == "restore":
            file = snapshot_path(self.site.disks[name].path, command.fields["snapshot"])
            return {self.site.files[file]} if file in self.site.files else set()
        return self.vault.copies_of(name, self._backups_for(command))

    def _backups_for(self, command: Command) -> list[Path]:
        """Return the backups that a restore may use."""
        folder = self.lab.root / command.fields["folder"]
        if folder in self.vault.contents:
            return [folder]
        return [path for path in self.vault.contents if self.vault.makers[path] is not self.twin]

    def replace(self, sources: dict[str, set[Content]], is_certain: bool) -> None:
        for name, contents in sources.items():
            disk = self.site.disks[name]
            disk.possible = contents if is_certain else disk.contents | contents
            disk.may_be_unreadable = disk.is_half_restored = not is_certain
            for node in self.nodes:
                node.expose([disk])

    def lose_power(self) -> None:
        self.site.lose_power()
        for disk, node in self.writers.items():
            self.trials[Trial.NEVER_FLUSHED] += disk.needs_write_through
            disk.needs_write_through = False
            disk.possible, disk.durable = disk.contents | disk.durable, set()
            node.expose(node.unflushed & {disk})
            node.lost_writes |= node.unflushed & {disk}
            if node.is_up:
                node.doubtful.add(disk)
        self.note_moment()

    # The state between two steps

    async def check(self, runs: Sequence[Run] = (), view: View | None = None) -> None:
        before, self.view = self.view, view or await self.lab.view()
        runs = [run for run in runs if run.may_have_acted]
        half_restored = [disk.path for disk in self.site.disks.values() if disk.is_half_restored]
        for run in runs:
            await self._apply(run, before)
        if runs and self._pending():  # an interrupted command has only edited the config
            await self.finish(await super().start(Command("reload")))
            self.view = await self.lab.view()
        self.site.follow_paths(self.view)
        for path in half_restored:  # its content is unknown, even if the disk now has a new image
            self.site.files.pop(path, None)
        self.online = await self.read_served()
        for name, disk in self.site.disks.items():
            await self._check_disk(name, disk)
            for node in self.nodes:
                if name not in self.view.disks and disk in node.mounts.values():
                    node.missed.add(disk)
        self.check_group(self.online)
        self.check_caches(self.view.status)
        if runs or before.closed_files != self.view.closed_files:
            await self.site.check_files(self.view)
            await self.vault.check(self.site, runs, self.view)
        await self.connect(*(node for node in self.nodes if node.is_up))

    async def _check_disk(self, name: str, disk: Disk) -> None:
        found = self.online.get(name)
        is_parent = any(child.parent == disk.path for child in self.site.disks.values())
        is_closed = name not in self.view.served or is_parent  # a parent is not served writable
        if found is None and is_closed and not disk.may_be_unreadable:
            found = await self.site.read(disk.path)
        if found is None:
            is_excused = disk.may_be_unreadable or self.site.is_absent(disk.path)
            is_excused |= self.site.has_lost(disk.path, RENAMED)
            problem = self.view.served.get(name, {}).get("problem")
            require(is_excused, NOTHING_LOST, f"{disk.path} cannot be read: {problem}")
            return
        twins = [path for path in self.vault.contents if self.vault.makers[path] is self.twin]
        require(found in disk.contents or found not in self.vault.copies_of(name, twins), OWN_DATA)
        has_changed = disk.observe(found)
        self.site.awaited.pop(disk.path, None)
        for node in self.nodes:
            node.observe(disk, has_changed=has_changed)

    def check_group(self, served: dict[str, Content]) -> None:
        group = served.keys() & self.luns().values()
        require_one_moment({name: served[name] for name in group}, self.moments)

    def check_caches(self, status: Json | None) -> None:
        cached = [disk["name"] for disk in (status or {}).get("disks", ()) if disk["write_cache"]]
        for name, disk in self.site.named(self.online.keys() & cached).items():
            for node in self.nodes:
                is_at_risk = node.relies_on_write_through(disk)
                require(not is_at_risk, NO_UNFLUSHED_CACHE, (node.name, name))

    async def read_served(self) -> dict[str, Content]:
        """Boot a node that reads every disk that is ready, and shut it down."""
        found = {}
        for target in self.view.targets if self.lab.server is not None else ():
            if short(target) == PRIVATE:
                continue
            login = Session.connect(
                self.lab.portal, target, Initiator(STRANGER), timeout_s=TIMEOUT_S
            )
            async with login as session:
                for lun, name in self.luns(short(target)).items():
                    try:
                        found[name] = trimmed(await Unit(session, lun, 512).read(0, _USED_BLOCKS))
                    except CommandFailed:
                        continue
        return found

    async def connect(self, *nodes: Node) -> None:
        """Let these nodes log in unless they are offline, and wait until the server has noticed."""
        targets = [name for name in self.view.targets if short(name) == self.target]
        if self.lab.server is None or not targets:
            return
        for node in (node for node in nodes if not node.is_away):
            await node.connect(self.lab.portal, targets[0])
        names = {node.initiator.name for node in self.nodes if node.session is not None}
        names |= {session.initiator.name for session in self.dead_sessions}

        def has_noticed() -> bool:
            return {session["initiator"] for session in self.lab.status()["sessions"]} <= names

        await until(has_noticed, "the end of a session")

    async def save_nodes(self) -> None:
        self.log("# the nodes are saved")
        for node in self.nodes:
            node.drop()
            node.is_away = node.is_up
        await self.connect()

    # Commands and the server

    def is_guarded(self, refused: Run) -> bool:
        """Return whether nodes must disconnect first, or a disk cannot be restored at all."""
        site = self.site
        if refused.action in RESTORES:
            for name, disk in site.named(refused.command.disks).items():
                if self.view.disks.get(name, {}).get("read_only"):
                    return True  # a remedy repeats the disks that the operator has named
                if disk.is_half_restored and site.children_of(disk.path):
                    return True
                if refused.action != "restore":
                    continue
                snapshot = snapshot_path(disk.path, refused.fields["snapshot"])
                if disk.is_half_restored and site.is_missing(snapshot):
                    return True
                if name in self.online and site.is_missing(disk.path):
                    return True  # the alert of the lost file comes first
        is_connected = any(node.session is not None for node in self.nodes)
        # A rescue reports an error for each disk, so its refusals have no kind.
        return is_connected and (refused.action.endswith("rescue") or super().is_guarded(refused))

    async def run_suggested(self, line: str) -> None:
        is_for_absent_drive = any(self.site.is_absent(Path(word)) for word in line.split())
        if line.startswith(RETRIES) or is_for_absent_drive:
            return
        if self.random.random() < 0.5:
            await self.save_nodes()
        self.trials[Trial.REMEDY] += 1
        await super().run_suggested(line)

    def watched(self, *commands: Command) -> AbstractAsyncContextManager[None]:
        return nullcontext()  # the nodes write between the commands

    async def run(self, command: Command, previews: bool = False) -> Run:
        """Run a command. If it is refused, perhaps paste one of those that it prints."""
        run = await self.finish(await self.start(command))
        await self.check([run])
        await self.heed(run)
        return run

    async def run_tool(self, words: Sequence[str]) -> Run:
        """Run a command that is not an action. Unless it names the config, it runs next to that."""
        self.log(f"pyiscsi-target {' '.join(words)}")
        cwd = self.lab.root if self.lab.layout.config in words else self.lab.config.parent
        fields = {"disks": words[2:3], "force": "--force" in words}
        action = " ".join(words[:2]) if words[0] == "disk" else words[0]
        command = Command(action, fields)
        self.trials.update(self._trials_of(command))
        process = await self.lab.start([*words, "--json"], cwd=cwd)
        run = await self.finish(Run(command, process))
        if run.succeeded and action == "stop" and self.lab.server is not None:
            await self.lab.server.wait()
            await self.lab.stop_server()
        if run.succeeded and action == "disk create":
            await self.wait_for_retry()
        await self.check([run])
        await self.heed(run)
        return run

    async def wait_for_retry(self) -> None:
        """Let the server retry the disks that are not ready, as a slower operator would.

        A retry that changes nothing is invisible, so the wait has a limit.
        """

        def problems(status: Json) -> list[str | None]:
            commands = [alert["command"] for alert in status["alerts"]]
            return [*commands, *(disk["problem"] for disk in status["disks"])]

        if self.lab.server is None or self.view.status is None:
            return
        deadline_s = time.monotonic() + _RETRY_WAIT_S
        await until(
            lambda: (
                problems(self.lab.status()) != problems(self.view.status)
                or time.monotonic() > deadline_s
            ),
            "a retry",
        )

    async def heed(self, run: Run) -> None:
        lines = suggestions(run.result)
        if lines and (self._advice or self.random.random() < 0.5):
            self._advice += 1
            require(self._advice <= _MAX_ADVICE, "a suggested command works", lines)
            self.make_room()
            await self.run_suggested(self.random.choice(lines))
            self._advice -= 1

    async def disconnect(self) -> None:
        for node in self.nodes:
            node.drop()
        while self.dead_sessions:
            self.dead_sessions.pop().drop()

    async def stop_server(self, name: str = "SIGTERM") -> None:
        await self.disconnect()
        if self.lab.server is not None:
            await super().stop_server(name)
            if name == "SIGTERM":  # the server has flushed its disks
                for disk in self.writers:
                    disk.needs_write_through = False
            await self.site.give_up(self.site.disks.values())
