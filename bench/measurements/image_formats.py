"""Compare image formats with a raw file. One server has a disk of each."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.clients import (
    Client,
    Load,
    perf_random,
    perf_sequential,
    qemu_count,
    qemu_read,
    qemu_write,
)
from bench.sampling import Figure, RunOptions, measure, ratio_text
from bench.targets import TargetUnderTest, disk_command, filled_image
from scripts.deletion import temporary_directory
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import KIB, MIB
from tests.support.system.process import child, tool

IMAGE_BYTES = 512 * MIB


@dataclass(frozen=True)
class Format:
    """A file name, and the options for `disk create` and `disk convert`."""

    title: str
    name: str
    options: tuple[str, ...]


RAW = Format("raw", "raw.img", ())
FORMATS = (
    Format("VHD, fixed", "fixed.vhd", ("--kind", "fixed")),
    Format("VHD, dynamic", "dynamic.vhd", ()),
    Format("VHDX, fixed", "fixed.vhdx", ("--kind", "fixed")),
    Format("VHDX, dynamic", "dynamic.vhdx", ()),
)
QEMU_LOADS: tuple[tuple[str, Client, int, int], ...] = (
    ("4 KiB read, QD 32", qemu_read, 4 * KIB, 32),
    ("4 KiB write, QD 32", qemu_write, 4 * KIB, 32),
    ("1 MiB write, QD 8", qemu_write, MIB, 8),
)
LOADS: tuple[tuple[str, Client, int, int], ...] = (
    ("4 KiB random read, QD 32", perf_random, 4 * KIB, 32),
    ("1 MiB read, QD 8", perf_sequential, MIB, 8),
    ("4 KiB write, QD 32", qemu_write, 4 * KIB, 32),
    ("1 MiB write, QD 8", qemu_write, MIB, 8),
)


@contextmanager
def serving_images(
    target: TargetUnderTest, directory: Path, images: Sequence[Path]
) -> Iterator[TargetUnderTest]:
    setup = Setup({image.name.replace(".", "-"): {"path": image} for image in images})
    with serving(setup, directory, command=target.prefix, source=target.source) as server:
        yield TargetUnderTest(target.name, server, 0, tuple(images), source=target.source)


def image_formats(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """Measure reads and writes of allocated blocks, relative to the raw disk."""
    with temporary_directory(dir=target.directory) as temporary:
        directory = Path(temporary)
        source = filled_image(directory / "source.img", IMAGE_BYTES)
        for kind in (RAW, *FORMATS):
            disk_command(target.source, "convert", source, directory / kind.name, *kind.options)
        source.unlink()
        images = [directory / kind.name for kind in (RAW, *FORMATS)]
        with serving_images(target, directory, images) as served:
            for title, client, block_bytes, depth in LOADS:
                ratios = _ratios(served, client, run.load(block_bytes, depth), run.rounds)
                for kind, found in zip(FORMATS, ratios, strict=True):
                    yield Figure(f"{kind.title}: {title}, relative to raw", ratio_text(found))


def _ratios(served: TargetUnderTest, client: Client, load: Load, rounds: int) -> list[list[float]]:
    """Return the throughput of each format in each round, relative to the raw disk.

    Each round has all formats between two runs of the raw disk, so that a slow phase of the machine
    affects all of them.
    """
    ratios: list[list[float]] = [[] for _ in FORMATS]
    for _ in range(rounds):
        disks = (0, *range(1, 1 + len(FORMATS)), 0)
        before, *found, after = (
            measure(served, client, load, disk).operations_per_s for disk in disks
        )
        for value, format_ratios in zip(found, ratios, strict=True):
            format_ratios.append(2 * value / (before + after))
    return ratios


def first_writes(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """Measure 1 MiB writes to a whole new disk, where each block must be allocated."""
    new = (
        Format("VHDX, blocks of 32 MiB", "new.vhdx", ("--block-size", "32MiB")),
        Format("VHD", "new.vhd", ()),
    )
    ratios: dict[str, list[float]] = {kind.name: [] for kind in new}
    for _ in range(run.rounds):
        raw_s = _first_write_s(target, "new.img", ())
        for kind in new:
            ratios[kind.name].append(raw_s / _first_write_s(target, kind.name, kind.options))
    for kind in new:
        title = f"{kind.title}: 1 MiB write into new blocks, QD 8, relative to a new raw file"
        yield Figure(title, ratio_text(ratios[kind.name]))


def _first_write_s(target: TargetUnderTest, name: str, options: Sequence[str]) -> float:
    with temporary_directory(dir=target.directory) as temporary:
        image = Path(temporary) / name
        disk_command(target.source, "create", image, "--size", IMAGE_BYTES, *options)
        with serving_images(target, Path(temporary), [image]) as served:
            load = Load(MIB, 8, 60)
            # Not zeroes, because some formats do not write them.
            return qemu_count(served.url(), load, IMAGE_BYTES // MIB, "-w", "--pattern=165")


def compare_with_qemu_nbd(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """For comparison, measure the same image and client with qemu-nbd."""
    with temporary_directory(dir=target.directory) as temporary:
        directory = Path(temporary)
        raw = filled_image(directory / "raw.img", IMAGE_BYTES)
        images = [directory / "ours.vhdx", directory / "theirs.vhdx"]
        for image in images:
            disk_command(target.source, "convert", raw, image)
        raw.unlink()
        socket = directory / "nbd"
        address = f"nbd+unix:///?socket={socket}"
        command = [*target.prefix, tool("qemu-nbd"), "--persistent", "--format=vhdx", "--verbose"]
        with (
            serving_images(target, directory, images[:1]) as served,
            child([*command, f"--socket={socket}", images[1]], merge=True),
        ):
            _wait_for(socket)
            for title, client, block_bytes, depth in QEMU_LOADS:
                load = run.load(block_bytes, depth)
                ratios = []
                for _ in range(run.rounds):
                    theirs = client(address, load).operations_per_s
                    ratios.append(measure(served, client, load).operations_per_s / theirs)
                yield Figure(f"VHDX, dynamic: {title}, relative to qemu-nbd", ratio_text(ratios))


def _wait_for(socket: Path) -> None:
    while not socket.exists():  # qemu-nbd does not report when it is ready
        time.sleep(0.01)
