"""What Prometheus can learn about the running server: one row of `METRICS` for each metric.

The server counts in plain integers, which are read when somebody asks: metrics cost the data path
nothing. `web.metrics` turns the answer into text.
"""

import asyncio
import platform
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Literal

from .. import __version__
from ..disks.disk import ServedDisk
from ..disks.served import ServedDisks
from ..iscsi.constants import LoginStatus
from ..scsi.logical_unit import LogicalUnit
from ..scsi.monitoring.statistics import DURATIONS_S, Durations
from ..server.connections import Connections
from ..server.running_config import RunningConfig
from .control import Json
from .handlers.faults import ActiveFaults
from .status.problem import KINDS
from .status.problems import Problems

LAG_INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True)
class Sources:
    """Where the metrics come from."""

    service: RunningConfig
    connections: Connections
    disks: ServedDisks
    faults: ActiveFaults
    problems: Problems
    loop_lag: Durations


# The values of the labels, and the value. That of a histogram has two parts, see `_histogram`.
Sample = tuple[Any, ...]
Read = Callable[[Sources], Iterable[Sample]]


@dataclass(frozen=True, slots=True)
class MetricRow:
    """One metric. The names of counters get the ending `_total`."""

    kind: Literal["counter", "gauge", "histogram"]
    name: str
    labels: tuple[str, ...]
    help: str
    read: Read


def _histogram(durations: Durations) -> Sample:
    """The buckets, each with the count of all smaller ones, and the sum."""
    bounds = [*map(str, DURATIONS_S), "+Inf"]
    return list(zip(bounds, accumulate(durations.counts), strict=True)), durations.total_s


def _of_disks(read: Callable[[ServedDisk], float | None]) -> Read:
    """A value of each disk. None: unknown."""

    def samples(sources: Sources) -> Iterator[Sample]:
        for disk in sources.disks.by_name.values():
            if (value := read(disk)) is not None:
                yield disk.name, value

    return samples


def _of_operations(read: Callable[[LogicalUnit], dict[str, int]]) -> Read:
    """Values of each disk by operation."""

    def samples(sources: Sources) -> Iterator[Sample]:
        for disk in sources.disks.by_name.values():
            for operation, value in read(disk.unit).items():
                yield disk.name, operation, value

    return samples


def _waits(sources: Sources) -> Iterator[Sample]:
    """Without the empty ones: they would be most of the answer if there are many disks."""
    for disk in sources.disks.by_name.values():
        for operation, durations in disk.unit.statistics.waits.items():
            if any(durations.counts):
                yield disk.name, operation, *_histogram(durations)


def _holders(sources: Sources) -> Iterator[Sample]:
    for disk in sources.disks.by_name.values():
        reserved_by = disk.unit.reserved_by
        holder = reserved_by.initiator_name if reserved_by else disk.unit.reservations.holder_name
        if holder is not None:
            yield disk.name, holder, 1


def _sessions(sources: Sources) -> Iterable[Sample]:
    names = ["", *sources.service.config.targets]
    return (dict.fromkeys(names, 0) | sources.connections.sessions.count_by_target()).items()


def _logins(sources: Sources) -> Iterable[Sample]:
    refusals = [status.name.lower() for status in LoginStatus if status]
    return (dict.fromkeys(["accepted", *refusals], 0) | dict(sources.connections.logins)).items()


def _problems(sources: Sources) -> Iterable[Sample]:
    found = Counter(problem.kind for problem in sources.problems.find())
    return [(kind, found[kind]) for kind in KINDS]


def _harmed_disks(sources: Sources) -> Iterator[Sample]:
    for disk in sources.disks.by_name.values():
        yield disk.name, sources.problems.harm(disk) is not None


def _of_luns(read: Callable[[LogicalUnit], Iterable[Sample]]) -> Read:
    """Values of each LUN of each target. A disk that is in two targets comes twice."""

    def samples(sources: Sources) -> Iterator[Sample]:
        for name, target in sources.service.config.targets.items():
            for lun, disk in target.all_luns:
                if disk in sources.disks.by_name:
                    for sample in read(sources.disks.by_name[disk].unit):
                        yield name, str(lun), disk, *sample

    return samples


def _commands_by_operation(unit: LogicalUnit) -> Iterable[Sample]:
    counted = unit.statistics
    reads, writes = counted.read_commands, counted.write_commands
    return [("read", reads), ("write", writes), ("other", counted.commands - reads - writes)]


_DISK, _OPERATION = ("disk",), ("disk", "operation")
_LUN = ("target", "lun", "disk")

# fmt: off
METRICS: tuple[MetricRow, ...] = (
    MetricRow("counter", "pyiscsi_commands", _DISK,
              "All SCSI commands.",
              _of_disks(lambda disk: disk.unit.statistics.commands)),
    MetricRow("counter", "pyiscsi_operations", _OPERATION,
              "Commands that read or write data.",
              _of_operations(lambda unit: {"read": unit.statistics.read_commands,
                                           "write": unit.statistics.write_commands})),
    MetricRow("counter", "pyiscsi_bytes", _OPERATION,
              "Bytes that they read or write.",
              _of_operations(lambda unit: {"read": unit.statistics.read_bytes,
                                           "write": unit.statistics.write_bytes})),
    MetricRow("counter", "pyiscsi_copied_bytes", _DISK,
              "Bytes that were copied to the disk for hosts, without crossing the network.",
              _of_disks(lambda disk: disk.unit.statistics.copied_bytes)),
    MetricRow("histogram", "pyiscsi_command_wait_seconds", _OPERATION,
              "How long commands took that had to wait: for the disk, a flush or each other."
              " The others finish within microseconds and are not timed.",
              _waits),
    MetricRow("gauge", "pyiscsi_commands_in_flight", _DISK,
              "Commands that wait for the disk, for their data or for each other.",
              _of_disks(lambda disk: len(disk.unit.tasks.unfinished))),
    MetricRow("counter", "pyiscsi_disk_errors", _OPERATION,
              "Reads and writes of the file that failed.",
              _of_operations(lambda unit: {"read": unit.statistics.read_errors,
                                           "write": unit.statistics.write_errors})),
    MetricRow("counter", "pyiscsi_check_conditions", _DISK,
              "Commands that ended in CHECK CONDITION: errors and unit attentions.",
              _of_disks(lambda disk: disk.unit.statistics.check_conditions)),
    MetricRow("counter", "pyiscsi_errors", _LUN,
              "The old name of `pyiscsi_check_conditions_total`.",
              _of_luns(lambda unit: [(unit.statistics.check_conditions,)])),
    MetricRow("gauge", "pyiscsi_disk_problem", _DISK,
              "1 if the disk does not work or its data is in danger. `status` says why.",
              _harmed_disks),
    MetricRow("gauge", "pyiscsi_problems", ("kind",),
              "What needs somebody now. `status` names each problem and its remedy.",
              _problems),
    MetricRow("gauge", "pyiscsi_disk_size_bytes", _DISK,
              "The size that hosts see.",
              _of_disks(lambda disk: disk.unit.store.size_bytes)),
    MetricRow("gauge", "pyiscsi_disk_allocated_bytes", _DISK,
              "The space that the file takes.",
              _of_disks(lambda disk: disk.allocated_bytes)),
    MetricRow("gauge", "pyiscsi_disk_available_bytes", _DISK,
              "The free space of the file system, or what `space_limit` leaves.",
              _of_disks(lambda disk: disk.available_bytes)),
    MetricRow("gauge", "pyiscsi_reservation_holder", ("disk", "initiator"),
              "1 for the initiator that has reserved the disk.",
              _holders),
    MetricRow("counter", "pyiscsi_reservation_changes", _DISK,
              "Changes of the registrations or of the persistent reservation.",
              _of_disks(lambda disk: disk.unit.statistics.reservation_changes)),
    MetricRow("counter", "pyiscsi_reservation_conflicts", _DISK,
              "Commands that ended in RESERVATION CONFLICT.",
              _of_disks(lambda disk: disk.unit.statistics.reservation_conflicts)),
    MetricRow("gauge", "pyiscsi_sessions", ("target",),
              "Open sessions. Those for discovery have no target.",
              _sessions),
    MetricRow("counter", "pyiscsi_logins", ("result",),
              "Logins that were accepted, or refused for this reason.",
              _logins),
    MetricRow("gauge", "pyiscsi_faults", (),
              "Faults on purpose that there are now.",
              lambda sources: [(sources.faults.count,)]),
    MetricRow("gauge", "pyiscsi_memory_budget_bytes", (),
              "Memory that all connections together may take for data.",
              lambda sources: [(sources.connections.memory.length,)]),
    MetricRow("gauge", "pyiscsi_memory_used_bytes", (),
              "How much of it they have taken.",
              lambda sources: [(sources.connections.memory.used_length,)]),
    MetricRow("histogram", "pyiscsi_event_loop_lag_seconds", (),
              "How late the event loop ran a timer. All commands wait that long.",
              lambda sources: [_histogram(sources.loop_lag)]),
    MetricRow("gauge", "pyiscsi_build_info", ("version", "python"),
              "1, with the versions that run.",
              lambda sources: [(__version__, platform.python_version(), 1)]),
)

# How the address `metrics` of a config has always shown these two. On the web page they have fewer
# labels.
BY_LUN: tuple[MetricRow, ...] = (
    MetricRow("counter", "pyiscsi_commands", (*_LUN, "operation"),
              "All SCSI commands.",
              _of_luns(_commands_by_operation)),
    MetricRow("counter", "pyiscsi_bytes", (*_LUN, "operation"),
              "Bytes that commands read or write.",
              _of_luns(lambda unit: [("read", unit.statistics.read_bytes),
                                     ("write", unit.statistics.write_bytes)])),
)
# fmt: on


async def answer_metrics(sources: Sources, request: Json) -> Json:
    """All `metrics`, each with the fields of its row, and with its `samples`.

    With `by_lun`, two of them are those of `BY_LUN`.
    """
    by_lun = {row.name: row for row in BY_LUN if request.get("by_lun")}
    metrics: list[Json] = []
    for row in METRICS:
        row = by_lun.get(row.name, row)
        head = {"kind": row.kind, "name": row.name, "help": row.help, "labels": row.labels}
        metrics.append({**head, "samples": list(row.read(sources))})
        await asyncio.sleep(0)  # with many disks, commands would have to wait
    return {"metrics": metrics}


async def sample_loop_lag(
    observe: Callable[[float], None],
    *,
    interval_s: float = LAG_INTERVAL_S,
    now: Callable[[], float] | None = None,
    sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
) -> None:
    """Measure how late a timer runs, and pass it to `observe`, until cancelled."""
    now = now or asyncio.get_running_loop().time
    while True:
        due = now() + interval_s
        await sleep(interval_s)
        observe(max(0.0, now() - due))
