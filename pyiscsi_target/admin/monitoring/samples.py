"""Disk activity history for graphs: per second for five minutes, and in coarser steps for a day.

The history takes a few MB regardless of the number of disks. With many busy disks it is shorter.
"""

import math
from array import array
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from ...scsi.logical_unit import LogicalUnit
from ..control import Json

KEPT = 300  # per-second samples
SENT_VALUES_MAX = 5000  # disk entries per response; more would stall the event loop
KEPT_VALUES_MAX = 100_000  # disk entries per span, at 28 bytes each

_Counters = tuple[int, int, int, int, int, float]
_FIELDS = 5  # values per disk in a sample
_IDLE: list[float | None] = [0, 0, 0, 0, None]


@dataclass(frozen=True, slots=True)
class Span:
    """The range of a graph: `kept` samples that are `step` seconds apart."""

    step: int
    kept: int


SPANS = {"minutes": Span(1, KEPT), "hour": Span(15, 240), "day": Span(300, 288)}

type SavedSample = tuple[str, _Sample]  # with the name of its span


class Samples:
    """The samples of all spans."""

    def __init__(self, units: Mapping[str, LogicalUnit], now_s: float) -> None:
        self._units = units
        self._count = 0
        counters = self._counters = self._read()
        self._spans = {name: _Samples(span, counters, now_s) for name, span in SPANS.items()}

    def add(self, now_s: float, time_s: float) -> None:
        """Take a sample. `now_s` is the event loop time, and `time_s` the Unix time."""
        self._count += 1
        counters = self._counters = self._read()
        for samples in self._spans.values():
            if self._count % samples.span.step == 0:
                samples.add(counters, now_s, time_s)

    def activity(self) -> int:
        """Return a number that changes whenever a disk has been read or written."""
        return sum(reads + writes for _, reads, writes, *_ in self._counters.values())

    def records(self, now_s: float, time_s: float) -> Iterable[object]:
        """Return all samples for `parse`. Another thread may iterate over the result."""
        spans = {
            name: span_samples.all(self._counters, now_s, time_s)
            for name, span_samples in self._spans.items()
        }

        def encode() -> Iterator[object]:
            # To save space, each disk's name is stored once, and later samples use its number.
            numbers: dict[str, int] = {}
            for span, samples in spans.items():
                for sample in samples:
                    disks = [numbers.get(disk, disk) for disk in sample.disks]
                    for disk in sample.disks:
                        numbers.setdefault(disk, len(numbers))
                    yield span, sample.time_s, disks, b64encode(sample.values.tobytes()).decode()

        return encode()

    @staticmethod
    def parse(records: Iterable[Any]) -> list[SavedSample]:
        """Decode what `records` has returned. Raises ValueError, TypeError and LookupError."""
        names: list[str] = []
        found = []
        for span, time_s, disks, encoded in records:
            names += (disk for disk in disks if isinstance(disk, str))
            values = array("f", b64decode(encoded))
            if len(values) != _FIELDS * len(disks):
                raise ValueError("a sample is incomplete")
            named = tuple(disk if isinstance(disk, str) else names[disk] for disk in disks)
            found.append((str(span), _Sample(float(time_s), named, values)))
        return found

    def restore(self, saved: Iterable[SavedSample], time_s: float) -> None:
        """Begin with the samples of earlier runs that are still within their span."""
        for name, sample in saved:
            span = SPANS.get(name)
            if span is not None and 0 <= time_s - sample.time_s < span.step * span.kept:
                self._spans[name].append(sample)

    def later_than(self, time_s: float) -> list[Json]:
        """Return the per-second samples of all disks after the sample taken at `time_s`.

        If there is no such sample, because it has expired or the clock was set back, return all of
        them. The oldest are omitted if the response would be too large.
        """
        return self._spans["minutes"].later_than(time_s)

    def of_disk(self, disk: str, span: str) -> Json:
        """Return the time and values of each sample of one disk in a span, oldest first."""
        samples = self._spans[span]
        return {"step_s": samples.span.step, "samples": [*samples.of_disk(disk)]}

    def _read(self) -> dict[str, _Counters]:
        return {
            name: (
                unit.statistics.commands,
                unit.statistics.read_commands,
                unit.statistics.write_commands,
                unit.statistics.read_bytes,
                unit.statistics.write_bytes,
                unit.statistics.waited_s,
            )
            for name, unit in self._units.items()
        }


@dataclass(frozen=True, slots=True)
class _Sample:
    """The I/O rates and latency of each active disk at one time.

    `values` has `_FIELDS` numbers per disk. A latency may be NaN.
    """

    time_s: float
    disks: tuple[str, ...]
    values: array[float]

    def of(self, index: int) -> list[float | None]:
        start = index * _FIELDS
        *rates, latency_s = self.values[start : start + _FIELDS]
        return [
            *(round(rate, 1) for rate in rates),
            None if math.isnan(latency_s) else round(latency_s, 6),
        ]


class _Samples:
    """The samples of one span, oldest first."""

    def __init__(self, span: Span, counters: Mapping[str, _Counters], now_s: float) -> None:
        self.span = span
        self._kept: deque[_Sample] = deque()
        self._values = 0  # disk entries in all samples
        self._before, self._read_at_s = counters, now_s

    def add(self, counters: Mapping[str, _Counters], now_s: float, time_s: float) -> None:
        self.append(self._sample(counters, now_s, time_s))
        self._before, self._read_at_s = counters, now_s

    def all(self, counters: Mapping[str, _Counters], now_s: float, time_s: float) -> list[_Sample]:
        """Return the samples, plus a partial one for the current step."""
        has_begun = counters is not self._before and now_s > self._read_at_s
        return [*self._kept, *([self._sample(counters, now_s, time_s)] if has_begun else [])]

    def _sample(self, counters: Mapping[str, _Counters], now_s: float, time_s: float) -> _Sample:
        elapsed_s = now_s - self._read_at_s
        busy, values = [], array("f")
        for name, now in counters.items():
            before = self._before.get(name)
            if before is not None and before != now:
                busy.append(name)
                values.extend(_rates(before, now, elapsed_s))
        return _Sample(round(time_s, 3), tuple(busy), values)

    def append(self, sample: _Sample) -> None:
        # To save memory, consecutive samples share one tuple of disk names.
        if self._kept and self._kept[-1].disks == sample.disks:
            sample = _Sample(sample.time_s, self._kept[-1].disks, sample.values)
        self._kept.append(sample)
        self._values += len(sample.disks)
        while len(self._kept) > self.span.kept or self._values > KEPT_VALUES_MAX:
            self._values -= len(self._kept.popleft().disks)

    def later_than(self, time_s: float) -> list[Json]:
        found: deque[Json] = deque()
        values = 0
        for sample in reversed(self._kept):
            values += len(sample.disks)
            if sample.time_s == time_s or values > SENT_VALUES_MAX:
                break
            disks = {name: sample.of(index) for index, name in enumerate(sample.disks)}
            found.appendleft({"time": sample.time_s, "disks": disks})
        return list(found)

    def of_disk(self, disk: str) -> Iterator[list[float | None]]:
        for sample in self._kept:
            known = disk in sample.disks
            yield [sample.time_s, *(sample.of(sample.disks.index(disk)) if known else _IDLE)]


def _rates(before: _Counters, now: _Counters, elapsed_s: float) -> Iterator[float]:
    """Yield reads, writes, bytes read and bytes written per second, then the average latency."""
    commands, *rest, waited_s = (new - old for new, old in zip(now, before, strict=True))
    yield from (count / elapsed_s for count in rest)
    yield waited_s / commands if commands else math.nan
