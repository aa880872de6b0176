"""Months of nightly backups of a real server, compared with a model of its disks.

Every backup that is reported as good must restore byte for byte, also from an rsync mirror and
after it was renamed or hard-linked. No good copy may be pruned early, and no host command may fail.
"""

import asyncio
import os
import re
import shutil
import struct
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pyiscsi_target.backup import images, merging, output_file, pruning, writing
from pyiscsi_target.backup.reading import parent_of
from pyiscsi_target.storage.vhdx.disk import VhdxDisk
from tests.support.storage.backups import Lab, flip_bit, run
from tests.support.storage.images import KIB, MIB
from tests.support.storage.libvhdi import read_disk
from tests.support.system.small_file_system import fill_up, small_file_system

KEEP = 3
DISKS: dict[str, dict[str, Any]] = {
    "raw": {"path": "raw.img", "size": 2 * MIB + 20 * KIB},
    "vhdx": {"path": "vhdx.vhdx", "size": 3 * MIB, "block_size": 4096},
}
RENAMED = "-renamed"
MERGE_STEPS = [
    (pruning, "unshare"),
    (pruning, "merge"),
    (merging, "_read_back"),
    (VhdxDisk, "adopt"),
    (merging, "seal"),
    (merging, "sync_directory"),
    (pruning, "remove_tree"),
]
BACKUP_STEPS = [(images, "digest_of"), (output_file, "drop_cache"), (writing, "write_manifest")]


class Simulation:
    def __init__(self, lab, kind, seed, stack):
        self.lab, self.kind, self.random, self.stack = lab, kind, Random(seed), stack
        lab.disks = {name: bytearray(disk["size"]) for name, disk in DISKS.items()}
        self.expected = {}  # the content of the disks, by backup
        self.snapshot = None
        self.has_hidden_rot = False
        self.preserved = None  # a renamed or linked backup, its good disks, and what to delete
        self.mirror = lab.directory.parent / "mirror"
        stack.enter_context(lab.serving())

    # The host

    async def use_disks(self):
        async with self.lab.session() as session:
            for lun in range(len(DISKS)):
                await session.ready(lun)
            for _ in range(self.random.randrange(8)):
                await self.random.choice([self.write, self.write, self.trim, self.copy])(session)

    def extent(self, length=None):
        lun = self.random.randrange(len(DISKS))
        name, disk = [*DISKS.items()][lun]
        content, unit = self.lab.disks[name], disk.get("block_size", 512)
        length = length or self.random.choice([4 * KIB, 20 * KIB, 300 * KIB, MIB + 512 * KIB])
        return lun, content, unit, self.random.randrange(0, len(content) - length + 1, unit), length

    async def write(self, session):
        lun, content, unit, at, length = self.extent(self.random.choice([4 * KIB, 132 * KIB]))
        content[at : at + length] = data = self.random.randbytes(length)
        await session.write(lun, at // unit, data, fua=self.random.random() < 0.5)

    async def trim(self, session):
        lun, content, unit, at, length = self.extent()
        content[at : at + length] = bytes(length)
        descriptor = struct.pack(">HH4xQI4x", 22, 16, at // unit, length // unit)
        await session.good("UNMAP", lun, bytes.fromhex("42000000000000001800"), data_out=descriptor)

    async def copy(self, session):
        """EXTENDED COPY from the first half of a disk to the second."""
        lun, content, unit, _, length = self.extent(64 * KIB)
        source, to = (self.random.randrange(at, at + MIB - length, 4 * KIB) for at in (0, MIB))
        content[to : to + length] = content[source : source + length]
        page = await session.vital_product_data(lun, 0x83)
        at = re.search(rb"\x03\x00[\x08\x10]", page).start() - 1  # type: ignore[union-attr]
        naa = page[at : at + 4 + page[at + 3]].ljust(20, b"\0")
        device = b"\xe4\0\0\0" + naa + bytes(4) + unit.to_bytes(4)
        segment = struct.pack(
            ">BxHHH2xHQQ", 2, 24, 0, 0, length // unit, source // unit, to // unit
        )
        data = struct.pack(">BBH4xII", 0, 0x18, 32, 28, 0) + device + segment
        await session.good("EXTENDED COPY", lun, struct.pack(">B9xI2x", 0x83, 76), data_out=data)

    # The operator, and bad luck

    def command(self, *arguments):
        run("disk", *arguments, "--config", self.lab.config)

    def resize(self):
        if self.snapshot is None:
            name = self.random.choice([*DISKS])
            self.lab.disks[name] += bytes(68 * KIB)
            self.command("resize", name, f"{len(self.lab.disks[name]) // KIB}KiB")
            self.lab.setup.disks[name]["size"] = len(self.lab.disks[name])

    def use_snapshot(self):
        if self.snapshot is None:
            self.command("snapshot", "before", *DISKS)
            self.snapshot = {name: data.copy() for name, data in self.lab.disks.items()}
            return
        if self.random.random() < 0.5:
            self.command("restore", "before", *DISKS, "--force")
            self.lab.disks = self.snapshot
        self.command("delete-snapshot", "before", *DISKS)
        self.snapshot = None

    def restart(self):
        if self.random.random() < 0.5:
            self.lab.server.process.kill()
        self.stack.close()
        if self.random.random() < 0.3:
            self.back_up()  # offline
        self.stack.enter_context(self.lab.serving())

    def interrupted(self, steps, command):
        """Run a command that is killed, or meets an exception, at one of these steps."""
        owner, name = self.random.choice(steps)
        error = self.random.choice([None, KeyboardInterrupt(), MemoryError(), OSError(5, "")])

        def fail(*_):
            if error is None:
                os._exit(9)
            raise error

        if (pid := os.fork()) == 0:
            try:
                setattr(owner, name, fail)
                command()
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        self.note_backups()

    def interrupt_backup(self):
        options = "--keep", KEEP, "--format", self.kind
        self.interrupted(BACKUP_STEPS + MERGE_STEPS, lambda: self.lab.back_up(*options))

    def delete(self):
        """Delete two backups, and interrupt the first deletion."""
        if len(backups := self.lab.backups()) > 2:
            command = "backups", "delete", self.lab.config
            first, second = self.random.sample(backups[:-1], 2)
            self.interrupted(MERGE_STEPS, lambda: run(*command, first))
            self.check_mirror()
            run(*command, second, status=None)  # it may be needed

    def preserve(self):
        """Rename the newest backup, or make a copy with hard links. Or end that."""
        if self.preserved is not None:
            self.check_preserved()
            shutil.rmtree(self.preserved[-1])
            self.preserved = None
            return
        self.verify()
        newest = self.lab.listed()[0]
        path, good = Path(newest["path"]), good_disks(newest)
        if len(self.lab.listed()) > 1 and self.random.random() < 0.5:
            top = copy = path.rename(path.with_name("preserved"))
        else:
            top = self.lab.destination.with_name("linked")
            subprocess.run(["cp", "-al", self.lab.destination, top], check=True)
            copy = top / path.name
        self.preserved = copy, self.expected[str(path)], good, top
        self.note_backups()
        self.check_mirror()

    def rename_disk(self):
        name = self.random.choice([*DISKS])
        self.stack.close()
        self.command("rename", name, name + RENAMED)
        self.back_up()
        self.command("rename", name + RENAMED, name)
        self.stack.enter_context(self.lab.serving())

    def fill_destination(self):
        before = self.good_copies()
        fill_up(self.lab.destination.parent)
        earlier = self.lab.backups()
        self.lab.back_up("--keep", KEEP, "--format", self.kind, status=None)
        if self.lab.backups()[-1] == earlier[-1]:
            assert self.lab.alerts()
            for name, after in self.good_copies().items():  # only expired backups may be missing
                assert after[:KEEP] == before[name][:KEEP]
        else:  # the removal of expired backups has made room
            assert len(earlier) > KEEP
            self.note_backups()
        (self.lab.destination.parent / "filler").unlink()

    def rot(self):
        """Flip a bit in any file, but not in a hole. Verification runs now or some nights later."""
        files = sorted(self.lab.destination.glob("2*/config.disks/*"))
        if files and (data := (file := self.random.choice(files)).read_bytes()).strip(b"\0"):
            offsets = [at for at in range(0, len(data), 499) if data[at]] or [0]
            flip_bit(file, self.random.choice(offsets))
            self.has_hidden_rot = True
            if self.preserved is not None:
                self.preserved[2].clear()  # it may share the file
        if self.random.random() < 0.5:
            self.verify()

    def verify(self):
        if self.expected:
            run("backups", "verify", self.lab.config, self.lab.destination, status=None)
            self.has_hidden_rot = False

    # The night

    def note_backups(self):
        self.expected = {path: one for path, one in self.expected.items() if os.path.exists(path)}
        for path in self.lab.backups():
            self.expected.setdefault(str(path), {n: bytes(d) for n, d in self.lab.disks.items()})

    def good_copies(self):
        """Return the backups with a good copy of each disk, newest first."""
        listed = self.lab.listed() if self.expected else []
        return {name: [one["path"] for one in listed if name in good_disks(one)] for name in DISKS}

    def back_up(self):
        before = self.good_copies()
        output = self.lab.back_up("--keep", KEEP, "--format", self.kind)
        self.note_backups()
        for name, after in self.good_copies().items():
            assert after[0] == str(self.lab.backups()[-1])
            for path in before[name][: KEEP - 1]:
                assert path in after or f'{path}: disk "{name}' in output

    def check_restore(self, source, expected, good):
        """Whatever a restore delivers is right, and it delivers all that is listed as good."""
        restored = self.lab.restored(source=source, status=None) or {}
        restored = {name.removesuffix(RENAMED): data for name, data in restored.items()}
        assert all(data == expected[name] for name, data in restored.items())
        assert self.has_hidden_rot or restored.keys() >= good, self.lab.output
        with suppress(FileNotFoundError):
            shutil.rmtree(self.lab.into)

    def check(self, backup):
        self.check_restore(backup["path"], self.expected[backup["path"]], good_disks(backup))

    def check_preserved(self):
        if self.preserved is not None:
            self.check_restore(*self.preserved[:-1])

    def check_mirror(self):
        source = f"{self.lab.destination}/"
        subprocess.run(["rsync", "-aS", "--delete-after", source, self.mirror], check=True)
        backup = self.random.choice(self.lab.listed())
        copy = self.mirror / backup["name"]
        self.check_restore(copy, self.expected[backup["path"]], good_disks(backup))

    def read_with_libvhdi(self):
        for name, expected in self.lab.disks.items():
            chain = [self.lab.backups()[-1] / "config.disks" / f"{name}.vhdx"]
            while parent := parent_of(chain[-1]):
                chain.append(parent)
            assert read_disk(*chain).content == expected

    def live(self, nights):
        events = [self.resize, self.use_snapshot, self.restart, self.interrupt_backup, self.rot]
        events += [self.fill_destination, self.verify, self.delete, self.preserve, self.rename_disk]
        for night in range(nights):
            asyncio.run(self.use_disks())
            if night and self.random.random() < 0.9:
                self.random.choice(events)()
                asyncio.run(self.use_disks())
            self.back_up()
            if night % 2:
                self.check_mirror()
            else:
                self.check(self.random.choice(self.lab.listed()))
            if self.kind == "vhdx" and night % 6 == 2 and not self.has_hidden_rot:
                self.read_with_libvhdi()
        self.verify()
        self.back_up()
        for backup in self.lab.listed():
            self.check(backup)
        self.check_preserved()


def good_disks(backup):
    return {one["name"].removesuffix(RENAMED) for one in backup["disks"] if not one["damaged"]}


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kind", "file_system"), [("raw", "xfs"), ("vhdx", "ext4")])
@pytest.mark.filterwarnings("ignore:.*is multi-threaded")  # the child needs no other thread
def test_nightly_backups_always_match_the_model(tmp_path, kind, file_system):
    """BACKUP_SEED and BACKUP_NIGHTS select other and longer histories."""
    seed, nights = int(os.getenv("BACKUP_SEED", "1")), int(os.getenv("BACKUP_NIGHTS", "50"))
    lab = Lab(tmp_path, {name: dict(disk) for name, disk in DISKS.items()})
    size_bytes = 0 if file_system == "xfs" else 160 * MIB
    with (
        small_file_system(tmp_path, file_system, size_bytes=size_bytes) as mounted,
        ExitStack() as stack,
    ):
        lab.destination = mounted / "backups"
        Simulation(lab, kind, seed, stack).live(nights)
