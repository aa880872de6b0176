"""Reads through long chains, whose layers differ in size and block size."""

import asyncio
import random

import pytest

from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.blocks import owners
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import MIB
from tests.support.storage.vhdx_disks import read

LAYERS = ((7 * MIB, 4 * MIB), (7 * MIB, MIB), (5 * MIB + 512, 2 * MIB), (8 * MIB, 4 * MIB))
"""The size and block size of each layer, from the base up."""


async def chain(directory, suffix):
    """Return an empty child of all layers, and its content."""
    source, content = random.Random(1), bytearray()
    paths = [directory / f"{number}{suffix}" for number in range(len(LAYERS) + 1)]
    for number, (size, block_bytes) in enumerate(LAYERS):
        path = paths[number]
        if number:
            create_child(path, paths[number - 1], size_bytes=size, block_bytes=block_bytes)
        else:
            create_image(path, NewImage(format_of(path), ImageKind.DYNAMIC, size, block_bytes))
        content = content[:size].ljust(size, b"\0") if number else bytearray(source.randbytes(size))
        async with open_image(path, read_only=False) as disk:
            if not number:
                await disk.write(0, [content])
            offsets = source.sample(range(0, size, 512), 12)
            for at in offsets:
                content[at : at + 512] = source.randbytes(512)
            await asyncio.gather(
                *(disk.write(at, [content[at : at + 512]], durable=True) for at in offsets)
            )
            if number == 1:
                await disk.deallocate(MIB, MIB)
                content[MIB : 2 * MIB] = bytes(MIB)
    create_child(paths[-1], paths[-2])
    return open_image(paths[-1], read_only=True), content


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(("suffix", "memory_bytes"), [(".vhdx", MIB), (".vhd", 0)])
async def test_every_range_comes_from_its_nearest_layer(
    tmp_path, monkeypatch, suffix, memory_bytes
):
    monkeypatch.setattr(owners, "_MEMORY_BYTES_MAX", memory_bytes)
    disk, content = await chain(tmp_path, suffix)
    source = random.Random(2)
    async with disk:
        for _ in range(200):
            at = source.randrange(0, len(content), 512)
            expected = content[at : at + source.choice((512, 8192, 300 * 1024))]
            assert await read(disk, at, len(expected)) == expected
        assert await read(disk, 0, len(content)) == content
        assert len(disk.owners._windows) == (4 if memory_bytes else 1)


@pytest.mark.slow
async def test_a_repeated_read_does_not_ask_the_layers_in_between(tmp_path):
    disk, content = await chain(tmp_path, ".vhdx")
    async with disk:
        await read(disk, 0, len(content))
        at = 0
        while (run := await disk.owners.next_run(at, MIB))[0].parent is not None:
            at += run[1]
        layer = disk.parent
        while layer.parent is not None:
            layer.tables, layer = None, layer.parent
        assert await read(disk, at, 512) == content[at : at + 512]
