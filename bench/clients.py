"""Programs that read or write one LUN for some time, and report their throughput."""

import json
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

MARGIN_S = 60
CALIBRATION_S = 0.4
MAX_COUNT = 2**31 - 1


@dataclass(frozen=True)
class Load:
    """The shape and duration of a load. `pin` is a CPU list for `taskset`, if it is not empty."""

    block_bytes: int
    depth: int
    duration_s: float
    pin: str = ""

    def pinned(self, *command: str) -> list[str]:
        return ["taskset", "-c", self.pin, *command] if self.pin else list(command)


@dataclass(frozen=True)
class Throughput:
    """The result of a client. `total_bytes` includes its calibration runs."""

    operations_per_s: float
    total_bytes: int


Client = Callable[[str, Load], Throughput]


def _perf(url: str, load: Load, *options: str) -> Throughput:
    blocks = load.block_bytes // 512
    seconds = max(1, round(load.duration_s))
    size = ["-m", str(load.depth), "-b", str(blocks), "-t", str(seconds)]
    command = load.pinned("iscsi-perf", *size, *options, url)
    output = run_tool(command, timeout_s=seconds + MARGIN_S).stdout
    # The last line is the average since the start.
    operations_per_s = float(re.findall(r"iops average (\d+)", output)[-1])
    return Throughput(operations_per_s, round(operations_per_s * seconds) * load.block_bytes)


def perf_sequential(url: str, load: Load) -> Throughput:
    """Read sequentially with iscsi-perf."""
    return _perf(url, load)


def perf_random(url: str, load: Load) -> Throughput:
    """Read at random with iscsi-perf."""
    return _perf(url, load, "--random")


def qemu_count(url: str, load: Load, count: int, *options: str) -> float:
    """Run `count` requests. Return the seconds that they took."""
    shape = ["-c", str(count), "-d", str(load.depth), "-s", str(load.block_bytes)]
    command = load.pinned("qemu-img", "bench", "-f", "raw", "-t", "none", *shape, *options, url)
    output = run_tool(command, timeout_s=load.duration_s * 20 + MARGIN_S).stdout
    match = re.search(r"Run completed in ([\d.]+) seconds", output)
    if match is None:
        raise AssertionError(output)
    return max(float(match[1]), 1e-3)


_rates_per_s: dict[tuple[object, ...], float] = {}


def _qemu(url: str, load: Load, *options: str) -> Throughput:
    """Run qemu-img bench. It takes a request count, which short runs calibrate on first use."""
    kind = url, load, options
    calibration_count = 0
    if kind not in _rates_per_s:
        count, elapsed_s = max(load.depth * 4, 64), 0.0
        while elapsed_s < CALIBRATION_S:
            elapsed_s = qemu_count(url, load, count, *options)
            calibration_count += count
            _rates_per_s[kind] = count / elapsed_s
            count = round(count * min(CALIBRATION_S / elapsed_s * 1.2, 32)) + 1
    total, elapsed_s = 0, 0.0
    while elapsed_s < load.duration_s:
        remaining_s = max(load.duration_s - elapsed_s, CALIBRATION_S)
        count = min(round(_rates_per_s[kind] * remaining_s) + 1, MAX_COUNT)
        elapsed_s += qemu_count(url, load, count, *options)
        total += count
    return Throughput(total / elapsed_s, (calibration_count + total) * load.block_bytes)


def qemu_write(url: str, load: Load) -> Throughput:
    """Write sequentially with qemu-img."""
    return _qemu(url, load, "-w")


def qemu_read(url: str, load: Load) -> Throughput:
    """Read sequentially with qemu-img."""
    return _qemu(url, load)


def qemu_write_fua(url: str, load: Load) -> Throughput:
    """Write sequentially with qemu-img. Each write has the FUA bit."""
    return _qemu(url, load, "-w", "-t", "writethrough")


def qemu_write_flush(url: str, load: Load) -> Throughput:
    """Write sequentially with qemu-img. SYNCHRONIZE CACHE follows each write."""
    return _qemu(url, load, "-w", "--flush-interval=1")


def generator_command(url: str, load: Load, *options: str) -> list[str]:
    """Return the command of `bench.load_generator`, which supports both digests."""
    shape = ["--block", str(load.block_bytes), "--depth", str(load.depth)]
    seconds = ["--seconds", str(load.duration_s)]
    return load.pinned(
        sys.executable, "-m", "bench.load_generator", *shape, *seconds, *options, url
    )


GENERATOR_ENV = {"PYTHONPATH": str(ROOT)}


def generator_result(output: str) -> Throughput:
    return Throughput(**json.loads(output.splitlines()[-1]))


def generator_client(*options: str) -> Client:
    """Make a client that runs the generator."""

    def run(url: str, load: Load) -> Throughput:
        command = generator_command(url, load, *options)
        timeout_s = load.duration_s + MARGIN_S
        return generator_result(run_tool(command, timeout_s=timeout_s, env=GENERATOR_ENV).stdout)

    return run
