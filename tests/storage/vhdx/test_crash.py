"""VHDX disks after random steps and crashes, compared with a model."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyiscsi_target.storage.base import ImageKind
from tests.support.storage.images import MIB
from tests.support.storage.vhdx_disks import (
    SECTOR,
    STEPS,
    Model,
    apply_step,
    check_crashes,
    new_file,
    open_disk,
    read,
    reopened,
)

SIZE = 4 * MIB + 64 * 1024
SECTORS = SIZE // SECTOR
UNIT = 64 * 1024

_ranges = st.one_of(
    st.tuples(st.integers(0, SECTORS - 1), st.integers(1, 24)),
    st.tuples(st.integers(0, SECTORS // 128).map(lambda at: at * 128), st.integers(1, 5000)),
    st.tuples(st.integers(0, 4).map(lambda at: at * 2048), st.just(2048)),
).map(lambda pair: (min(pair[0], SECTORS - 1), min(pair[1], SECTORS - min(pair[0], SECTORS - 1))))
_steps = st.lists(
    st.tuples(st.sampled_from([*STEPS, "crash", "reopen"]), _ranges, st.integers(1, 255)),
    min_size=1,
    max_size=10,
)
Steps = list[tuple[str, tuple[int, int], int]]


async def _run(steps, kind, parent, base):
    file = new_file(SIZE, kind, parent=parent)
    disk, model = open_disk(file, parent), Model(bytearray(base))
    for number, (step, (first, count), fill) in enumerate([*steps, ("crash", (0, 1), 1)]):
        offset = first * SECTOR
        if step == "crash":
            await check_crashes(file, model, 6, number, parent)
        elif step == "reopen":
            if parent is None:
                await disk.close()  # also closes its parent
            content = file.killed()
            file = type(file)(content)
            disk = open_disk(file, parent)
            model.flush() if parent is None else None
            if parent is not None:
                file.flush_blocking()
                model.flush()
        else:
            # Every sector is unique, so that a misplaced one is detected.
            data = b"".join(
                bytes((fill,)) * (SECTOR - 4) + (first + at).to_bytes(4, "little")
                for at in range(count)
            )
            await apply_step(disk, model, step, offset, data)
        assert (
            await read(disk, offset, count * SECTOR)
            == (model.content[offset : offset + count * SECTOR])
        )
    assert await read(disk, 0, SIZE) == model.content


FEWER = settings(max_examples=settings().max_examples // 4)  # each example is slow


@pytest.mark.slow
@FEWER
@given(steps=_steps)
def test_dynamic_disk_matches_the_model_through_crashes(steps):
    asyncio.run(_run(steps, ImageKind.DYNAMIC, None, bytes(SIZE)))


@pytest.mark.slow
@FEWER
@given(steps=_steps)
def test_fixed_disk_matches_the_model_through_crashes(steps):
    asyncio.run(_run(steps, ImageKind.FIXED, None, bytes(SIZE)))


@pytest.mark.slow
@FEWER
@given(steps=_steps)
def test_differencing_disk_matches_the_model_through_crashes(steps):
    asyncio.run(_run_child(steps))


async def _run_child(steps):
    """Run the steps on a child whose parent is one block smaller and has holes."""
    file = new_file(3 * MIB + 512)
    parent, model = open_disk(file), Model(bytearray(SIZE))
    for at in (0, 1, 3):
        data = bytes((200 + at,)) * (MIB - 128 * 1024)
        data = data[: 3 * MIB + 512 - at * MIB]
        await apply_step(parent, model, "write", at * MIB, data)
    await parent.close()
    content = bytearray(file.killed())
    await _run(steps, ImageKind.DYNAMIC, reopened(bytes(content)), bytes(model.content))
