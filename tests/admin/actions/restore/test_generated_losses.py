"""Whatever changes after the last backup and whatever is lost, recovery finds the newest data.

Each seed generates a lab, changes and a loss. The operator knows which file has the newest data,
but does only what a message suggests, so a recovery that fails to ask ends with old data.
"""

import asyncio
import random
import re
import shlex
import shutil
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from pyiscsi_target.client import Portal, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.snapshot_names import snapshot_path
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.backups import run

FORMATS = {".img": "raw", ".vhd": "vhd", ".vhdx": "vhdx"}
MAX_ATTEMPTS = 5


@dataclass
class Disk:
    name: str
    image: Path  # relative to the drive
    is_child: bool = False
    has_snapshots: bool = False
    version: int = 0  # of the data that hosts have written last. The backup has 1.
    files: dict[Path, int] = field(default_factory=dict)  # the version in each readable file

    def block(self, version):
        return f"{self.name} {version}".encode().ljust(512)

    @property
    def newest(self):
        return max([1, *self.files.values()])


class GeneratedLab:
    def __init__(self, directory, seed):
        self.random = random.Random(seed)
        self.system = directory / "system"
        self.drive = directory / "drive"
        self.vault = directory / "vault"
        self.config = self.system / "config.toml"
        self.disks = []
        self.is_ordinary = True  # nothing has happened that justifies a question
        self.system.mkdir()
        (self.drive / "sql" / "old").mkdir(parents=True)

    async def run(self, *words, status=0):
        output = await asyncio.to_thread(run, *words, status=status)
        print("$", *words, f"\n{output}")
        return output

    def save_config(self, disks):
        tables = {}
        for disk in disks:
            table = {"path": str(self.drive / disk.image), "format": FORMATS[disk.image.suffix]}
            if disk.is_child:
                table["differencing_of"] = str(self.drive / "golden.vhdx")
            tables[disk.name] = table
        server = {"disk_folders": [str(self.drive)], "backup_folder": str(self.vault)}
        config_of(self.system, server=server, disks=tables, targets=None if disks else {})

    @asynccontextmanager
    async def host(self):
        async with serving(load_config(self.config), self.system) as live:
            live.allowed_error = ("disk_not_ready", "identity_lost")
            async with Session.connect(Portal(*live.address()), TARGET) as session:
                yield session

    async def seen_by_hosts(self, count):
        """Return the designators and the first block of the first LUNs."""
        seen = []
        async with self.host() as session:
            for lun in range(count):
                await session.ready(lun)
                seen.append(
                    (await session.vital_product_data(lun, 0x83), await session.read(lun, 0, 1))
                )
        return seen

    def next_tick(self):
        """Wait until the coarse clock of the file system has passed the current time."""
        now_ns = time.time_ns()
        clock = self.system / "clock"
        clock.touch()
        while clock.stat().st_mtime_ns <= now_ns:
            clock.touch()

    def unused_path(self, name, suffix):
        names = (name, name, f"{name}@lab", f"sql/{name}", f"sql/old/{name}", "other", "sql/other")
        path = Path(self.random.choice(names) + suffix)
        while (self.drive / path).exists():
            path = path.with_name(f"x{path.name}")
        self.is_ordinary &= path.parent == Path()
        return path

    # Changes

    async def add(self):
        name = "abcdefgh"[len(self.disks)]
        disk = Disk(name, self.unused_path(name, self.random.choice([*FORMATS, ".vhdx"])))
        disk.is_child = disk.image.suffix == ".vhdx" and self.random.random() < 0.5
        if not disk.is_child:
            size = self.random.choice([MIB, 2 * MIB])
            await self.run("disk", "create", self.drive / disk.image, "--size", size)
        self.disks.append(disk)
        await self.write(disk)

    async def write(self, disk):
        self.save_config(self.disks)
        disk.version += 1
        disk.files[disk.image] = disk.version
        async with self.host() as session:
            await session.ready(lun := self.disks.index(disk))
            await session.write(lun, 0, disk.block(disk.version))
        self.next_tick()

    async def snapshot(self, disk):
        await self.write(disk)
        name = f"v{disk.version}"
        await self.run("disk", "snapshot", name, disk.name, "--config", self.config)
        disk.files[snapshot_path(disk.image, name)] = disk.version
        disk.has_snapshots = True
        await self.write(disk)

    async def move(self, disk):
        if not (disk.is_child or disk.has_snapshots):
            new = self.unused_path(disk.name, disk.image.suffix)
            (self.drive / disk.image).rename(self.drive / new)
            del disk.files[disk.image]
            disk.image = new
        await self.write(disk)

    async def convert(self, disk):
        new = self.unused_path(disk.name, self.random.choice([*FORMATS]))
        await self.run(
            "disk",
            "convert",
            self.drive / disk.image,
            self.drive / new,
            "--parent-folder",
            self.drive,
        )
        if self.random.random() < 0.5:
            self.delete(disk)
        disk.image = new
        disk.is_child = disk.has_snapshots = self.is_ordinary = False
        await self.write(disk)

    async def add_another(self, disk):
        self.is_ordinary = False
        await self.add()

    def delete(self, disk):
        (self.drive / disk.image).unlink()
        del disk.files[disk.image]
        self.is_ordinary &= not disk.has_snapshots

    # The operator

    async def recover_server(self, disks):
        """Return the version that each disk must have."""
        if self.random.random() < 0.5:
            self.drive = self.drive.rename(self.drive.with_name("mounted elsewhere"))
        self.save_config([])
        options = []
        for _ in range(MAX_ATTEMPTS):
            output = await self.run(
                "backups", "restore-server", self.config, self.vault, *options, status=None
            )
            if load_config(self.config).disks:
                return [disk.newest for disk in disks]
            if "--copies newest" in output:
                options += ["--copies", "newest"]
            for disk in disks:
                if question := re.search(f'^Disk "{disk.name}":.*', output, re.MULTILINE):
                    assert not self.is_ordinary
                    options += await self.answer(disk, question[0])
        return pytest.fail("the advice leads in circles")

    async def answer(self, disk, question):
        """Follow the advice for the file with the newest data, or else that for the backup."""
        if disk.newest == 1:
            return re.search(r"--use \w+=backup", question)[0].split()
        newest = next(path for path in reversed(disk.files) if disk.files[path] == disk.newest)
        advice = question[question.index(f"{self.drive / newest} ") :]
        found = re.search(r"`pyiscsi-target (.*?)`|(--\w+ .*?)(?: \(|\. )", advice)
        if found[2]:
            return shlex.split(found[2])
        words = shlex.split(found[1])
        await self.run(*words)
        disk.files[Path(words[3]).relative_to(self.drive)] = disk.newest
        return []

    async def recover_disks(self, disks, *, has_state):
        """Recover with a surviving config. Returns the version that each disk must have."""
        if self.random.random() < 0.5:
            async with self.host():
                pass
        for disk in disks:
            if disk.image not in disk.files:
                await self.restore(disk)
            elif not has_state:
                async with self.host():
                    await self.run(
                        "backups", "restore-identity", self.config, "--disk", disk.name, "--force"
                    )
        return [disk.files.get(disk.image, 1) for disk in disks]

    async def restore(self, disk):
        command = ("backups", "restore", self.config, self.vault, disk.name, "--alone")
        output = await self.run(*command, status=None)
        if "detach it" in output:
            await self.run("disk", "detach", disk.name, "--config", self.config)
            output = await self.run(*command)
        elif earlier := re.search("To restore that, specify (.*)", output):
            output = await self.run(
                "backups", "restore", self.config, earlier[1], disk.name, "--alone"
            )
        if disk.newest > 1:  # a restore does what it is told, but not silently
            assert str(self.drive / max(disk.files, key=disk.files.get)) in output


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("seed", range(100))
async def test_advice_leads_to_the_newest_surviving_data_under_the_old_wwn(tmp_path, seed):
    lab = GeneratedLab(tmp_path, seed)
    await lab.run("disk", "create", lab.drive / "golden.vhdx", "--size", MIB)
    for _ in range(lab.random.randint(1, 3)):
        await lab.add()
    disks = [*lab.disks]
    before = await lab.seen_by_hosts(len(disks))
    await lab.run("backup", lab.config, lab.vault)
    lab.next_tick()

    changes = (lab.write, lab.snapshot, lab.move, lab.convert, lab.add_another)
    for change in lab.random.choices(changes, k=lab.random.randint(1, 4)):
        await change(lab.random.choice(disks))
    for disk in disks:
        if lab.random.random() < 0.35:
            lab.delete(disk)
    has_state = lab.random.random() < 0.4
    if not has_state:
        shutil.rmtree(lab.system / "state")

    if lab.random.random() < 0.75:
        versions = await lab.recover_server(disks)
    else:
        versions = await lab.recover_disks(disks, has_state=has_state)
    after = await lab.seen_by_hosts(len(disks))
    for disk, version, (designators, _), seen in zip(disks, versions, before, after, strict=True):
        assert seen == (designators, disk.block(version))
