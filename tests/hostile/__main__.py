"""`python -m tests.hostile`: run each attack for some time, and measure a well-behaved client.

That client runs in this process and the attackers in another one at a low priority, so that the
latencies are the server's. The exit status is 1 if a guarantee was violated.
"""

import argparse
import asyncio
import gc
import math
import multiprocessing
import os
import statistics
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.hostile.attacks import ATTACKS
from tests.hostile.runner import Traffic, run_in_new_loop
from tests.support.markdown import table
from tests.support.scenarios.attack_harness import LIMIT_BYTES, SLACK_BYTES, server_under_attack
from tests.support.servers.server import ROOT
from tests.support.storage.images import MIB
from tests.support.system.machine import machine

WORST_S = 0.25  # the latency limit for the well-behaved client, on an otherwise idle machine
RESULTS = ROOT / "bench" / "ATTACKS.md"
LIMIT_MIB, SLACK_MIB = LIMIT_BYTES // MIB, SLACK_BYTES // MIB
INTRODUCTION = f"""# Attack test results

`python -m tests.hostile --write` runs each attack in `tests/hostile` against a server with a
`memory_limit` of {LIMIT_MIB} MiB, and writes this page. A well-behaved client runs during each
attack. The server passes if that client read no wrong data, lost no session and waited less than
{WORST_S * 1000:.0f} ms for each command, and if the server's memory grew by less than
{LIMIT_MIB + SLACK_MIB} MiB: the limit, which covers data in transit, plus an allowance of
{SLACK_MIB} MiB for reusable buffers, PDUs and fragmentation.
[Security](../SECURITY.md) describes what the server guarantees.
"""
BASELINE = "no_attack"
BASELINE_NOTE = "The row without an attack shows the delays that the machine itself causes."
ROWS = (BASELINE, *ATTACKS)
HEAD = ["attack", "connections", "MB sent", "client commands"]
HEAD += ["median ms", "p99 ms", "worst ms", "memory growth MiB", "passed"]


def arguments(argv=None):
    parser = argparse.ArgumentParser(prog="python -m tests.hostile", description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="of each attack")
    parser.add_argument("--only", action="append", choices=ROWS, metavar="NAME", default=[])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--write", action="store_true", help="put the table into bench/ATTACKS.md")
    options = parser.parse_args(argv)
    if options.write and options.only:
        parser.error("--write is for all attacks; leave out --only")
    return options


def log(text):
    print(text, file=sys.stderr, flush=True)


def describe_error(error):
    """Return the first error of a group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}"


async def measure(name, seconds, seed, pool):
    """Run an attack. Return its row of the table. Raises if a check fails."""
    loop = asyncio.get_running_loop()
    with tempfile.TemporaryDirectory() as directory:
        async with server_under_attack(Path(directory)) as (endpoint, outcome):
            if name == BASELINE:
                await asyncio.sleep(seconds)
                await outcome.good.wait_for_commands(1)
                sent = Traffic(connections=0, sent_bytes=0)
            else:
                attack = (endpoint, name, seconds, seed)
                sent = await loop.run_in_executor(pool, run_in_new_loop, *attack)
            latencies_s = sorted(outcome.good.latencies_s)
    worst_s = latencies_s[-1]
    p99_s = latencies_s[math.ceil(len(latencies_s) * 0.99) - 1]
    times_s = (statistics.median(latencies_s), p99_s, worst_s)
    return [
        name.replace("_", " "),
        str(sent.connections),
        f"{sent.sent_bytes / 1e6:.1f}",
        str(len(latencies_s)),
        *(f"{time_s * 1000:.1f}" for time_s in times_s),
        f"{max(0, outcome.grown_bytes) / MIB:.0f}",
        "yes" if worst_s < WORST_S else "**too slow**",
    ]


def main():
    options = arguments()
    gc.freeze()  # a full collection would add 100 ms to a latency of the well-behaved client
    rows = []
    spawn = multiprocessing.get_context("spawn")
    for name in options.only or ROWS:
        with ProcessPoolExecutor(1, spawn, initializer=os.nice, initargs=(5,)) as pool:
            try:
                row = asyncio.run(measure(name, options.seconds, options.seed, pool))
            except Exception as error:
                log(f"{name}: {describe_error(error)}")
                row = [name.replace("_", " "), *[""] * (len(HEAD) - 2), "**no**"]
        log("  ".join(row))
        rows.append(row)
    facts = dict(machine(Path(tempfile.gettempdir())))
    system = ", ".join(facts[name] for name in ("date", "processor", "system", "file system"))
    text = f"{options.seconds:g} s each, {system}:\n\n{table(HEAD, rows)}"
    print(text)
    if options.write:
        RESULTS.write_text(f"{INTRODUCTION}\n{text}\n\n{BASELINE_NOTE}\n", "utf-8")
    return int(any(row[-1] != "yes" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
