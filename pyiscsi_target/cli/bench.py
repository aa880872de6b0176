"""`pyiscsi-target bench`: benchmark a disk on any iSCSI target, or compare two disks."""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import click
from rich.console import Console
from rich.live import Live

from ..admin.actions.targets.own_target import find_access, slowdowns
from ..admin.actions.targets.validation_events import announced_connections
from ..client import ClientError, Credentials, Initiator, LoginRefused, TargetUrl
from ..client.initiator import DEFAULT_NAME
from ..config.load import load_config
from ..config.values import format_size
from ..iscsi.constants import LoginStatus
from ..load_generator.load import fill, run
from ..load_generator.probe import NotMeasured, ProbeResult, explaining_failures, probe
from ..load_generator.workloads import LOADS, DiskInfo, Load, Measured
from ..util.sizes import format_number
from ..validate.logins import DIGESTS_IF_REQUIRED, login_advice
from .common.config_file import config_option
from .common.login_options import (
    TARGET_NEEDS_CONFIG,
    Seconds,
    chap_file_option,
    credentials_of,
    lun_option,
    require_text,
    target_option,
    target_url,
    timeout_option,
    url_or_config,
    with_lun,
)
from .common.output import echo_json, inform, json_option, notice, plain, print_table

FILL_BYTES = 1 << 30
ROUNDS = 3  # a comparison alternates between the disks, because system load may vary over time
_PERCENTILES = (50.0, 99.0, 99.9)
# Advice after a denied login, for the statuses where the validator's advice would refer to its
# simulated nodes
_LOGIN_ADVICE: dict[int, str] = {
    LoginStatus.AUTHORIZATION_FAILURE: (
        "pass a name that the target allows with --initiator-name, and for CHAP, use --chap-file"
    ),
    # tgtd also reports this to an initiator that it does not allow.
    LoginStatus.NOT_FOUND: "check the target's name, or pass an allowed name with --initiator-name",
}
_MOSTLY_EMPTY = (
    "most of the disk appears to be empty, so the target may serve reads without accessing its"
    " storage; for true figures, fill and measure a new scratch disk, or run fio or DISKSPD on a"
    ' file in this one (see "Measuring a disk" in the manual)'
)

Results = dict[Load, list[Measured]]  # with one item for each disk


def _urls_or_config(
    ctx: click.Context, param: click.Parameter, values: Sequence[str]
) -> list[TargetUrl] | Path | None:
    if len(values) > 2:
        raise click.BadParameter("specify one or two URLs")
    first = url_or_config(ctx, param, values[0] if values else None)
    if isinstance(first, TargetUrl) or len(values) == 2:
        return [target_url(ctx, param, value) for value in values]
    return first


@click.command()
@click.argument("urls", nargs=-1, callback=_urls_or_config, metavar="[CONFIG|URL [URL]]")
@config_option
@target_option("measure")
@lun_option
@click.option(
    "--seconds",
    type=Seconds(0.1, 3600),
    default=5.0,
    show_default=True,
    help="Duration of each workload, in seconds.",
)
@click.option(
    "--allow-writes",
    is_flag=True,
    help="Also measure writes and commits. This destroys the disk's data, so it must be empty.",
)
@click.option(
    "--overwrite",
    metavar="SERIAL",
    multiple=True,
    help="With --allow-writes, overwrite the disk with this serial number even if it is in use."
    " Can be repeated.",
)
@click.option("--initiator-name", "name", help="Initiator name (IQN) to log in with.")
@chap_file_option
@timeout_option(30.0)
@json_option
def bench(
    urls: list[TargetUrl] | Path,
    target: str | None,
    lun: int | None,
    seconds: float,
    allow_writes: bool,
    overwrite: tuple[str, ...],
    name: str | None,
    chap_file: Path | None,
    timeout_s: float,
    as_json: bool,
) -> None:
    """Benchmark a disk on any iSCSI target, or compare two disks.

    With CONFIG, measure a disk of its running server. The URL, the initiator name and the CHAP
    secret are taken from the config. With a URL, iscsi://HOST[:PORT]/TARGET[/LUN], measure any
    iSCSI target.

    The benchmark is read-only unless you pass --allow-writes, which with CONFIG requires --lun. It
    then first fills up to 1 GiB of a mostly empty disk, and measures within that range. For
    accurate results, stop other workloads on the disk, the target and this machine first.

    Exit status: 0 on success, 1 if a disk cannot be measured, 2 on a usage error.
    """
    if overwrite and not allow_writes:
        raise click.UsageError("--overwrite requires --allow-writes")
    credentials = credentials_of(chap_file)
    login_name = DEFAULT_NAME if name is None else name
    state_dir = None
    if isinstance(urls, Path):
        if allow_writes and lun is None:
            raise click.UsageError("--allow-writes destroys a disk's data; specify it with --lun")
        config = load_config(urls)
        state_dir = config.server.state_dir
        access = find_access(urls, target, [login_name], may_rename=name is None)
        for cause in slowdowns(config, access, lun):
            inform(logging.WARNING, f"{access.url}: {cause}, which distorts the results")
        urls = [access.url]
        login_name = access.names[0]
        credentials = credentials or access.credentials
    elif target is not None:
        raise click.UsageError(TARGET_NEEDS_CONFIG)
    urls = [with_lun(url, lun) for url in urls]
    require_text(login_name, *urls)
    # The initiator name may be a real node's. The ISID is random, so that this login does not
    # replace that node's sessions.
    initiator = Initiator(login_name, credentials=credentials, limits=DIGESTS_IF_REQUIRED)
    with _client_errors(credentials), announced_connections(state_dir, urls[0].target):
        probes = []
        for url in urls:
            probing = probe(url, initiator, timeout_s, writes=allow_writes, overwrite=overwrite)
            with explaining_failures(url):
                probes.append(asyncio.run(probing))
        disks = [probed.info for probed in probes]
        urls = [replace(url, lun=disk.lun) for url, disk in zip(urls, disks, strict=True)]
        for url, probed in zip(urls, probes, strict=True):
            _warn(url, probed, writes=allow_writes)
        loads = [load for load in LOADS if allow_writes or not load.writes]
        if not all(probed.supports_fua for probed in probes):
            loads = [load for load in loads if not load.fua]
        needs_fill = allow_writes and any(probed.is_mostly_empty for probed in probes)
        if needs_fill:
            # Both disks of a comparison get the same range, so that they do the same work.
            range_bytes = min(FILL_BYTES, *(disk.size_bytes for disk in disks))
            disks = [replace(disk, range_bytes=range_bytes) for disk in disks]
            for disk in disks:
                _fill(disk, timeout_s)
        measured = _measure(disks, loads, seconds, timeout_s)
    if as_json:
        echo_json([_describe(load, results, urls, disks) for load, results in measured.items()])
    else:
        _print(measured, urls, disks)
    if needs_fill:
        note = notice if as_json else partial(inform, logging.INFO)
        note("The range was filled first. The server may cache it, and serve reads from memory.")


@contextmanager
def _client_errors(credentials: Credentials | None) -> Iterator[None]:
    """Convert the client's errors to NotMeasured, with advice for a denied login."""
    try:
        yield
    except ClientError as error:
        message = str(error)
        if isinstance(error, LoginRefused):
            advice = _LOGIN_ADVICE.get(error.status) or login_advice(error, credentials)
            message += f"; {advice}"
        raise NotMeasured(message) from error


def _warn(url: TargetUrl, probed: ProbeResult, *, writes: bool) -> None:
    if probed.info.portal != url.portal:
        inform(logging.WARNING, f"{url}: redirected; measuring {probed.info.portal}")
    if probed.uses_digests:
        inform(logging.WARNING, f"{url}: the target requires digests, which cost CPU time")
    if probed.is_mostly_empty and not writes:
        inform(logging.WARNING, f"{url}: {_MOSTLY_EMPTY}")
    if writes and not probed.supports_fua:
        skipping = "skipping the log, checkpoint and OLTP workloads"
        inform(logging.WARNING, f"{url}: the disk does not support FUA; {skipping}")


@contextmanager
def _progress() -> Iterator[Callable[[str], None]]:
    """Yield a function that shows a progress line on a terminal.

    The line is not animated, because that would add to the measured latencies.
    """
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda line: None
        return
    with Live(console=console, auto_refresh=False, transient=True) as live:
        yield lambda line: live.update(plain(line), refresh=True)


def _url_of(disk: DiskInfo) -> TargetUrl:
    return TargetUrl(disk.portal, disk.target, disk.lun)


def _fill(disk: DiskInfo, timeout_s: float) -> None:
    step = f"Filling {format_size(disk.range_bytes)} of LUN {disk.lun}"
    with _progress() as show, explaining_failures(_url_of(disk)):
        show(step)
        fill(disk, timeout_s, lambda done: show(f"{step}: {done / disk.range_bytes:.0%}"))


def _measure(
    disks: Sequence[DiskInfo], loads: Sequence[Load], seconds: float, timeout_s: float
) -> Results:
    """Run the workloads on each disk, alternating between the disks if there are two."""
    measured = {load: [Measured() for _ in disks] for load in loads}
    rounds = ROUNDS if len(disks) > 1 else 1
    # Write-back writes run last, because commits would wait for the data that they leave cached.
    ordered = sorted(loads, key=lambda load: load.writes and not load.fua)
    with _progress() as show:
        for number, load in enumerate(ordered, 1):
            duration = format_number(seconds * len(disks))
            show(f"Measuring {number}/{len(loads)} for {duration} s: {load.title}")
            for _ in range(rounds):
                for disk, result in zip(disks, measured[load], strict=True):
                    with explaining_failures(_url_of(disk)):
                        result.merge(run(disk, load, seconds / rounds, timeout_s))
    return measured


def _describe(
    load: Load, results: Sequence[Measured], urls: Sequence[TargetUrl], disks: Sequence[DiskInfo]
) -> object:
    return {
        "load": load.name,
        "block_bytes": load.block_bytes,
        "in_flight": load.depth,
        "writes": load.writes,
        "fua": load.fua,
        "disks": [
            {
                "url": str(url),
                "commands_per_second": round(result.per_second, 1),
                "bytes_per_second": round(result.per_second * load.block_bytes),
                "latency_s": {
                    f"p{format_number(percent)}": round(result.latencies.percentile_s(percent), 9)
                    for percent in _PERCENTILES
                },
                "range_bytes": disk.range_bytes,
                "client_limited": result.is_client_limited(load),
            }
            for url, disk, result in zip(urls, disks, results, strict=True)
        ],
    }


def _print(measured: Results, urls: Sequence[TargetUrl], disks: Sequence[DiskInfo]) -> None:
    for letter, url, disk in zip("AB", urls, disks, strict=False):
        label = letter if len(urls) > 1 else "Disk"
        part = "all"
        if disk.range_bytes < disk.size_bytes:
            part = f"the first {format_size(disk.range_bytes)}"
        inform(logging.INFO, f"{label}: {url} (range: {part} of {format_size(disk.size_bytes)})")
    has_footnote = False
    titles = ["Load", "IOPS", "Throughput", "Median", "p99", "p99.9"]
    rows: list[list[str]] = []
    for load, results in measured.items():
        for number, result in enumerate(results):
            cells = [
                "" if number else load.title,
                f"{result.per_second:,.0f}",
                f"{format_size(round(result.per_second * load.block_bytes))}/s",
                *(_latency(result.latencies.percentile_s(percent)) for percent in _PERCENTILES),
            ]
            if result.is_client_limited(load):
                cells[1] += "*"
                has_footnote = True
            if len(urls) > 1:
                ratio = result.per_second / results[0].per_second
                cells[1:1] = [chr(ord("A") + number)]
                cells.append(f"{ratio:.2f}x" if number else "")
            rows.append(cells)
    if len(urls) > 1:
        titles[1:1], titles[len(titles) + 1 :] = ["Disk"], ["vs. A"]
    print_table(titles, rows, borders=False)
    if has_footnote:
        inform(logging.INFO, "* Limited by this command's own CPU time. The disk may be faster.")


def _latency(latency_s: float) -> str:
    if latency_s < 0.001:
        return f"{latency_s * 1e6:.0f} us"
    return f"{latency_s * 1e3:.1f} ms" if latency_s < 1 else f"{latency_s:.1f} s"
