"""Compare image formats with a raw file. One server has a disk of each."""

import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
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
from bench.scenarios import Figure, RunOptions, measure
from bench.subjects import Subject, filled_image
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.system.process import child, run_tool, tool

NEW_BYTES = GIB  # the size of a disk whose blocks are written for the first time
MIN_FIXED, MIN_GROWING, MIN_FIRST_WRITES = 0.97, 0.9, 0.5


@dataclass(frozen=True)
class Format:
    """A file name, and the options for `disk create` and `disk convert`."""

    title: str
    name: str
    options: tuple[str, ...]
    goal: float | None


RAW = Format("raw", "raw.img", (), None)
FORMATS = (
    Format("VHD, fixed", "fixed.vhd", ("--kind", "fixed"), MIN_FIXED),
    Format("VHD, dynamic", "dynamic.vhd", (), MIN_GROWING),
    Format("VHDX, fixed", "fixed.vhdx", ("--kind", "fixed"), MIN_FIXED),
    Format("VHDX, dynamic", "dynamic.vhdx", (), MIN_GROWING),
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


def disk_command(source: Path, *arguments: object) -> None:
    """Run `pyiscsi-target disk` from the checkout `source`."""
    command = [sys.executable, "-m", "pyiscsi_target", "disk", *map(str, arguments)]
    run_tool(command, timeout_s=600, env={"PYTHONPATH": str(source)})


@contextmanager
def serving_images(subject: Subject, home: Path, images: Sequence[Path]) -> Iterator[Subject]:
    setup = Setup({image.name.replace(".", "-"): {"path": image} for image in images})
    with serving(setup, home, command=subject.prefix, source=subject.source) as server:
        yield Subject(subject.name, server, 0, tuple(images), source=subject.source)


def image_formats(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """Measure reads and writes of allocated blocks, relative to the raw disk."""
    with tempfile.TemporaryDirectory(dir=subject.home) as directory:
        home = Path(directory)
        source = filled_image(home / "source.img")
        # One program writes all, because this determines the size of the page cache's folios.
        for kind in (RAW, *FORMATS):
            disk_command(subject.source, "convert", source, home / kind.name, *kind.options)
        source.unlink()
        images = [home / kind.name for kind in (RAW, *FORMATS)]
        with serving_images(subject, home, images) as served:
            for title, client, block_bytes, depth in LOADS:
                ratios = _ratios(served, client, run.load(block_bytes, depth), run.rounds)
                for kind, ratio in zip(FORMATS, ratios, strict=True):
                    yield _figure(f"{kind.title}: {title}, relative to raw", ratio, kind.goal)


def _ratios(served: Subject, client: Client, load: Load, rounds: int) -> list[float]:
    """Return the median throughput of each format, relative to the raw disk.

    Each round has all formats between two runs of the raw disk, so that a slow phase of the machine
    affects all of them.
    """
    ratios: list[list[float]] = [[] for _ in FORMATS]
    for _ in range(rounds):
        disks = (0, *range(1, 1 + len(FORMATS)), 0)
        before, *found, after = (
            measure(served, client, load, disk).operations_per_s for disk in disks
        )
        for its_own, all_of_it in zip(found, ratios, strict=True):
            all_of_it.append(2 * its_own / (before + after))
    return [statistics.median(found) for found in ratios]


def _figure(title: str, ratio: float, goal: float | None) -> Figure:
    least = "" if goal is None else f">= {goal}x"
    return Figure(title, f"{ratio:.2f}x", least, None if goal is None else ratio >= goal)


def first_writes(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """Measure 1 MiB writes to a whole new disk, where each block must be allocated."""
    new = (
        Format("VHDX, blocks of 32 MiB", "new.vhdx", ("--block-size", "32MiB"), MIN_FIRST_WRITES),
        Format("VHD", "new.vhd", (), None),
    )
    ratios: dict[str, list[float]] = {kind.name: [] for kind in new}
    for _ in range(run.rounds):
        raw_s = _first_write_s(subject, "new.img", ())
        for kind in new:
            ratios[kind.name].append(raw_s / _first_write_s(subject, kind.name, kind.options))
    for kind in new:
        title = f"{kind.title}: 1 MiB write into new blocks, QD 8, relative to a new raw file"
        yield _figure(title, statistics.median(ratios[kind.name]), kind.goal)


def _first_write_s(subject: Subject, name: str, options: Sequence[str]) -> float:
    with tempfile.TemporaryDirectory(dir=subject.home) as directory:
        image = Path(directory) / name
        disk_command(subject.source, "create", image, "--size", NEW_BYTES, *options)
        with serving_images(subject, Path(directory), [image]) as served:
            load = Load(MIB, 8, 60)
            # Not zeroes, because some formats do not write them.
            return qemu_count(served.url(), load, NEW_BYTES // MIB, "-w", "--pattern=165")


def beside_qemu(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """For comparison, measure the same image and client with qemu-nbd."""
    with tempfile.TemporaryDirectory(dir=subject.home) as directory:
        home = Path(directory)
        raw = filled_image(home / "raw.img")
        images = [home / "ours.vhdx", home / "theirs.vhdx"]
        for image in images:
            disk_command(subject.source, "convert", raw, image)
        raw.unlink()
        socket = home / "nbd"
        address = f"nbd+unix:///?socket={socket}"
        command = [*subject.prefix, tool("qemu-nbd"), "--persistent", "--format=vhdx", "--verbose"]
        with (
            serving_images(subject, home, images[:1]) as served,
            child([*command, f"--socket={socket}", images[1]], merge=True),
        ):
            _wait_for(socket)
            for title, client, block_bytes, depth in QEMU_LOADS:
                load = run.load(block_bytes, depth)
                ratios = []
                for _ in range(run.rounds):
                    theirs = client(address, load).operations_per_s
                    ratios.append(measure(served, client, load).operations_per_s / theirs)
                ratio = statistics.median(ratios)
                yield _figure(f"VHDX, dynamic: {title}, relative to qemu-nbd", ratio, None)


def _wait_for(socket: Path) -> None:
    while not socket.exists():  # qemu-nbd does not report when it is ready
        time.sleep(0.01)


FORMAT_FIGURES: dict[str, Callable[[Subject, RunOptions], Iterator[Figure]]] = {
    "image-formats": image_formats,
    "first-writes": first_writes,
    "beside-qemu": beside_qemu,
}
