"""`pyiscsi-target bench`: benchmark a disk on any iSCSI target, or compare two disks."""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import click

from ..client import ClientError, Initiator, TargetUrl
from ..config.values import format_size
from ..load_generator.load import LOADS, Load, Measured, run
from ..load_generator.probe import NotMeasured, ProbeResult, probe
from .common.login_options import chap_file_option, credentials_of, target_url, timeout_option
from .common.output import echo_json, inform, json_option, print_table

ROUNDS = 3  # a comparison alternates between the disks, because system load may vary over time
_PERCENTILES = (50.0, 99.0, 99.9)


def _urls(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> list[TargetUrl]:
    if len(values) > 2:
        raise click.BadParameter("specify one or two URLs")
    return [target_url(ctx, param, value) for value in values]


@click.command()
@click.argument("urls", nargs=-1, required=True, callback=_urls, metavar="URL [URL]")
@click.option(
    "--seconds",
    type=click.FloatRange(0.1, 3600),
    default=5.0,
    show_default=True,
    help="Duration of each workload, in seconds.",
)
@click.option(
    "--allow-writes",
    is_flag=True,
    help="Also measure writes. This destroys the data on the disk, so it must be empty.",
)
@click.option(
    "--overwrite",
    metavar="SERIAL",
    help="With --allow-writes, overwrite the disk with this serial number even if it is in use.",
)
@click.option("--initiator-name", "name", help="Initiator name (IQN) to log in with.")
@chap_file_option
@timeout_option(30.0)
@json_option
def bench(
    urls: list[TargetUrl],
    seconds: float,
    allow_writes: bool,
    overwrite: str | None,
    name: str | None,
    chap_file: Path | None,
    timeout_s: float,
    as_json: bool,
) -> None:
    """Benchmark a disk on any iSCSI target, or compare two disks.

    URL is iscsi://HOST[:PORT]/TARGET[/LUN]. If the LUN is omitted, the first disk is used. The
    benchmark is read-only unless you pass --allow-writes. For accurate results, stop other
    workloads on the disk, the target and this machine first.

    Exit status: 0 on success, 1 if a disk cannot be measured, 2 on a usage error.
    """
    if overwrite is not None and not allow_writes:
        raise click.UsageError("--overwrite requires --allow-writes")
    credentials = credentials_of(chap_file)
    initiator = (
        Initiator(credentials=credentials)
        if name is None
        else Initiator(name, credentials=credentials)
    )
    loads = [load for load in LOADS if allow_writes or not load.writes]
    try:
        disks = [
            asyncio.run(probe(url, initiator, timeout_s, writes=allow_writes, overwrite=overwrite))
            for url in urls
        ]
        for url, disk in zip(urls, disks, strict=True):
            if disk.info.portal != url.portal:
                inform(logging.WARNING, f"{url}: redirected; measuring {disk.info.portal}")
            if disk.warning:
                inform(logging.WARNING, disk.warning)
        urls = [replace(url, lun=disk.info.lun) for url, disk in zip(urls, disks, strict=True)]
        measured = [(load, _measure(disks, load, seconds, timeout_s)) for load in loads]
    except ClientError as error:
        raise NotMeasured(str(error)) from error
    if as_json:
        echo_json([_describe(load, results, urls) for load, results in measured])
    else:
        _print(measured, urls)


def _measure(
    disks: Sequence[ProbeResult], load: Load, seconds: float, timeout_s: float
) -> list[Measured]:
    """Run the workload on each disk, alternating between them if there are two."""
    results = [Measured() for _ in disks]
    rounds = ROUNDS if len(disks) > 1 else 1
    for _ in range(rounds):
        for disk, result in zip(disks, results, strict=True):
            one = run(disk.info, load, seconds / rounds, timeout_s)
            result.elapsed_s += one.elapsed_s
            result.latencies.merge(one.latencies)
    return results


def _describe(load: Load, results: Sequence[Measured], urls: Sequence[TargetUrl]) -> object:
    return {
        "load": load.name,
        "block_bytes": load.block_bytes,
        "in_flight": load.depth,
        "writes": load.writes,
        "disks": [
            {
                "url": str(url),
                "commands_per_second": round(one.per_second, 1),
                "bytes_per_second": round(one.per_second * load.block_bytes),
                "latency_s": {
                    f"p{percent:g}": round(one.latencies.percentile_s(percent), 9)
                    for percent in _PERCENTILES
                },
            }
            for url, one in zip(urls, results, strict=True)
        ],
    }


def _print(measured: Sequence[tuple[Load, list[Measured]]], urls: Sequence[TargetUrl]) -> None:
    titles = ["Load", "IOPS", "Throughput", "Median", "p99", "p99.9"]
    rows: list[list[str]] = []
    for load, results in measured:
        for number, one in enumerate(results):
            cells = [
                "" if number else load.title,
                f"{one.per_second:,.0f}",
                f"{format_size(round(one.per_second * load.block_bytes))}/s",
                *(_latency(one.latencies.percentile_s(percent)) for percent in _PERCENTILES),
            ]
            if len(urls) > 1:
                ratio = one.per_second / results[0].per_second
                cells[1:1] = [chr(ord("A") + number)]
                cells.append(f"{ratio:.2f}x" if number else "")
            rows.append(cells)
    if len(urls) > 1:
        for number, url in enumerate(urls):
            inform(logging.INFO, f"{chr(ord('A') + number)}: {url}")
        titles[1:1], titles[len(titles) + 1 :] = ["Disk"], ["vs. A"]
    print_table(titles, rows, borders=False)


def _latency(latency_s: float) -> str:
    if latency_s < 0.001:
        return f"{latency_s * 1e6:.0f} us"
    return f"{latency_s * 1e3:.1f} ms" if latency_s < 1 else f"{latency_s:.1f} s"
