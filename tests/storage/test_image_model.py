"""Every image format behaves like a bytearray, on real files.

The random steps are reads, sequential and concurrent writes, zeroing, resizing, snapshots, and
reopening after a clean close or a kill.
"""

import asyncio
import os
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from pyiscsi_target.storage.base import (
    BackingStore,
    Capabilities,
    Fix,
    ImageKind,
    Provisioning,
    StorageError,
    StorageFault,
)
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file.engine import FileIo
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.check import check_image
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import restore_snapshot, snapshot_path, take_snapshot
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.raw import RawStore
from tests.support.storage.images import KIB, MIB
from tests.support.storage.store_copies import copy

UNIT = 4096  # the larger sector
SIZE = 2 * MIB + 3 * 64 * KIB
SIZE_MAX = 5 * MIB
NAMES = ("one", "two", "three")


@dataclass(frozen=True)
class Format:
    """A kind of image. `parent_size` is the size of a differencing disk's parent."""

    name: str
    file: str
    kind: ImageKind
    block_bytes: int = 0
    sector_bytes: int = 0
    parent_size: int = 0

    def create(self, directory):
        """Create the image in the directory, and return its content."""
        image = directory / self.file
        content = bytearray(SIZE)
        if self.parent_size:
            parent = directory / f"parent{image.suffix}"
            create_image(parent, self._new(self.parent_size, ImageKind.DYNAMIC))
            content[:] = asyncio.run(_fill(parent, self.parent_size))[:SIZE].ljust(SIZE, b"\0")
            create_child(image, parent, size_bytes=SIZE)
        else:
            create_image(image, self._new(SIZE, self.kind))
        return content

    def _new(self, size_bytes, kind):
        file_format = format_of(Path(self.file))
        return NewImage(file_format, kind, size_bytes, self.block_bytes, self.sector_bytes)


async def _fill(parent, size_bytes):
    """Write data to every other 192 KiB, and return the content."""
    content = bytearray(size_bytes)
    disk = open_image(parent, read_only=False)
    step = 192 * KIB
    for start in range(0, size_bytes, 2 * step):
        data = _data(0, start, min(step, size_bytes - start))
        content[start : start + len(data)] = data
        await disk.write(start, (data,))
    await disk.close()
    return bytes(content)


def _data(stamp, offset_bytes, length_bytes):
    """Return sectors that are labeled with their offset and step."""
    return b"".join(
        (stamp.to_bytes(4, "little") + at.to_bytes(8, "little")).ljust(512, b".")
        for at in range(offset_bytes, offset_bytes + length_bytes, 512)
    )


FORMATS = (
    Format("differencing VHDX", "disk.vhdx", ImageKind.DIFFERENCING, MIB, parent_size=SIZE),
    Format("dynamic VHD", "disk.vhd", ImageKind.DYNAMIC, 512 * KIB),
    Format("raw", "disk.img", ImageKind.DYNAMIC),
    Format("fixed VHD", "disk.vhd", ImageKind.FIXED),
    Format("differencing VHD", "disk.vhd", ImageKind.DIFFERENCING, 512 * KIB, parent_size=SIZE),
    Format("child of a smaller VHD", "disk.vhd", ImageKind.DIFFERENCING, 512 * KIB, 0, MIB),
    Format("child of a larger VHD", "disk.vhd", ImageKind.DIFFERENCING, 512 * KIB, 0, SIZE_MAX),
    Format("fixed VHDX", "disk.vhdx", ImageKind.FIXED, MIB),
    Format("dynamic VHDX", "disk.vhdx", ImageKind.DYNAMIC, MIB),
    Format("dynamic VHDX, 4 KiB sectors", "disk.vhdx", ImageKind.DYNAMIC, MIB, 4096),
    Format("child of a larger VHDX", "disk.vhdx", ImageKind.DIFFERENCING, MIB, 0, SIZE_MAX),
)

_units = st.integers(0, SIZE_MAX // UNIT - 1)
_lengths = st.one_of(st.integers(1, 4), st.sampled_from([16, 128, 256, 300]))
_ranges = st.tuples(_units, _lengths)
_sizes = st.one_of(
    st.integers(1, SIZE_MAX // MIB).map(lambda mib: mib * MIB),
    st.integers(64, SIZE_MAX // UNIT).map(lambda units: units * UNIT),
)
_changes = st.sampled_from(["write", "write", "durable", "copy", "zero", "deallocate", "anchor"])


class ImageMachine(RuleBasedStateMachine):
    """One image, with a model of its content and of each snapshot."""

    format: ClassVar[Format]

    def __init__(self):
        super().__init__()
        self.runner = asyncio.Runner()
        self.directory = Path(tempfile.mkdtemp(prefix="image-model-"))
        self.disk: BackingStore | None = None
        self.other = other_disk()
        self.content = bytearray()
        self.snapshots: dict[str, bytes] = {}
        self.restored = False
        self.stamp = 0

    @property
    def image(self):
        return self.directory / self.format.file

    @property
    def store(self):
        assert self.disk is not None
        return self.disk

    def do(self, work):
        self.runner.run(work)

    def open(self):
        self.disk = open_image(self.image, read_only=False)

    def close(self):
        self.do(self.store.close())

    def allowed(self, act):
        """Run `act`, and return False if it is rejected as invalid."""
        fault = None
        try:
            act()
        except StorageError as error:
            fault = error.fault
        assert fault in (None, StorageFault.INVALID)
        return fault is None

    def within(self, span):
        """Return the start and length of a range, clamped to the current disk."""
        start, length = span[0] * UNIT % len(self.content), span[1] * UNIT
        return start, min(length, len(self.content) - start)

    @initialize()
    def create(self):
        self.content = self.format.create(self.directory)
        self.open()

    @rule(span=_ranges)
    def read(self, span):
        start, length = self.within(span)
        self.do(self._compare(start, length))

    async def _compare(self, start, length):
        into = memoryview(bytearray(length))
        if not self.store.read_now(start, into):
            await self.store.read(start, into)
        if into != self.content[start : start + length]:
            wrong = [
                at
                for at in range(0, length, 512)
                if into[at : at + 512] != self.content[start + at : start + at + 512]
            ]
            raise AssertionError(f"other bytes in sectors at {[start + at for at in wrong[:8]]}")

    @rule(change=_changes, span=_ranges)
    def change(self, change, span):
        self.do(self._change(change, *self.within(span)))

    @rule(changes=st.lists(st.tuples(_changes, _ranges), min_size=2, max_size=8))
    def changes_together(self, changes):
        """Run changes to disjoint ranges concurrently."""

        async def together():
            taken = bytearray(len(self.content) // UNIT)
            works = []
            for change, span in changes:
                start, length = self.within(span)
                units = slice(start // UNIT, (start + length) // UNIT)
                if not any(taken[units]):
                    taken[units] = b"\1" * len(taken[units])
                    works.append(self._change(change, start, length))
            await asyncio.gather(*works)

        self.do(together())

    async def _change(self, change, start, length):
        self.stamp += 1
        zeroing = {
            "zero": self.store.write_zeroes,
            "deallocate": self.store.deallocate,
            "anchor": self.store.anchor,
        }
        if zero := zeroing.get(change):
            await zero(start, length)
            self.content[start : start + length] = bytes(length)
            return
        data = _data(self.stamp, start, length)
        if change == "copy":
            await self.other.write(start, (data,))
            await copy(self.other, start, self.store, start, length)
        elif change == "durable":
            await self.store.write(start, (data[:512], data[512:]), durable=True)
        elif not self.store.write_now(start, (data,)):
            await self.store.write(start, (data,))
        self.content[start : start + length] = data

    @rule(span=_ranges)
    def check_extents(self, span):
        """Check that unmapped ranges contain only zeroes."""
        self.do(self._check_extents(*self.within(span)))

    async def _check_extents(self, start, length):
        position, end = start, start + length
        while position < end:
            for extent in await self.store.extents(position, end - position, 3):
                assert extent.offset_bytes == position
                position += extent.length_bytes
                if extent.state is not Provisioning.MAPPED:
                    assert not any(self.content[extent.offset_bytes : position])
        assert position == end

    @rule()
    def flush(self):
        self.do(self.store.flush())

    @rule(size_bytes=_sizes)
    def resize(self, size_bytes):
        """Expanding always succeeds, and shrinking only if no data is lost."""
        before = len(self.content)
        if not self.allowed(lambda: self.do(self.store.resize(size_bytes))):
            assert size_bytes < before
            assert self.store.size_bytes == before
            return
        assert self.store.size_bytes == size_bytes
        assert not any(self.content[size_bytes:])
        self.content[size_bytes:] = bytes(max(0, size_bytes - before))

    @rule(mib=st.integers(1, SIZE_MAX // MIB))
    def empty_and_shrink(self, mib):
        """A deallocated tail can be cut off, unless the disk has a parent."""
        size_bytes, before = mib * MIB, len(self.content)
        if self.format.kind is not ImageKind.DYNAMIC or size_bytes >= before or self.snapshots:
            return
        self.do(self._change("deallocate", size_bytes, before - size_bytes))
        self.resize(size_bytes)
        assert len(self.content) == size_bytes

    @rule()
    def reopen(self):
        self.close()
        self.check()
        self.open()

    @rule()
    def kill(self):
        """Simulate a kill by copying the files while they are open."""
        copy = Path(tempfile.mkdtemp(prefix="image-model-"))
        shutil.copytree(self.directory, copy, dirs_exist_ok=True)
        self.close()
        shutil.rmtree(self.directory)
        self.directory = copy
        self.check()
        self.open()

    def check(self):
        """Check that any finding can be fixed by repair or compaction."""
        found = self.runner.run(check_image(self.image))
        assert [finding for finding in found if finding.fix is Fix.NONE] == []

    @precondition(lambda self: len(self.snapshots) < len(NAMES))
    @rule()
    def take_snapshot(self):
        name = next(name for name in NAMES if name not in self.snapshots)
        self.close()
        take_snapshot(self.image, name)
        self.open()
        self.snapshots[name] = bytes(self.content)

    @precondition(lambda self: self.snapshots)
    @rule(choice=st.integers(0, 2))
    def restore_snapshot(self, choice):
        name = sorted(self.snapshots)[choice % len(self.snapshots)]
        self.close()
        restore_snapshot(self.image, name)
        self.restored = True
        self.open()
        self.content = bytearray(self.snapshots[name])

    @precondition(lambda self: self.snapshots)
    @rule(choice=st.integers(0, 2))
    def delete_snapshot(self, choice):
        """Delete a snapshot unless it has several children, and check the remaining ones."""
        name = sorted(self.snapshots)[choice % len(self.snapshots)]
        self.close()
        if self.allowed(lambda: delete_snapshot(self.image, name)):
            del self.snapshots[name]
        else:
            assert self.image.suffix != ".img"
            assert self.restored
            assert len(self.snapshots) > 1
        for left, content in self.snapshots.items():
            self.do(self._compare_snapshot(left, content))
        self.open()

    async def _compare_snapshot(self, name, content):
        disk = open_image(snapshot_path(self.image, name), read_only=True)
        into = memoryview(bytearray(disk.size_bytes))
        await disk.read(0, into)
        await disk.close()
        assert into == content, name

    @invariant()
    def matches_model(self):
        if self.disk is not None:
            assert self.store.size_bytes == len(self.content)
            self.do(self._compare(0, len(self.content)))

    def teardown(self):
        try:
            if self.disk is not None:
                self.close()
                self.open()
                self.matches_model()
                self.close()
        finally:
            self.do(self.other.close())
            self.runner.close()
            shutil.rmtree(self.directory)


def other_disk():
    """Return the source disk for copies."""
    with tempfile.TemporaryFile() as file:
        io = FileIo(os.dup(file.fileno()), "other")
    io.set_size_blocking(SIZE_MAX)
    return RawStore(io, SIZE_MAX, Capabilities(logical_block_bytes=UNIT))


@pytest.mark.exhaustive(after=4)
@pytest.mark.parametrize("image_format", FORMATS, ids=lambda image_format: image_format.name)
def test_image_matches_the_model_after_any_steps(image_format):
    machine = type("Machine", (ImageMachine,), {"format": image_format})
    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=settings().max_examples // 8,
            stateful_step_count=20,
            suppress_health_check=list(HealthCheck),
        ),
    )
