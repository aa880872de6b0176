"""Chooses among the calls of the scenarios, which come from some 600 call sites."""

import errno
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from random import Random
from zlib import crc32

from tests.io_errors.faults import ERRNOS, EXTENTS, OUTAGES, Call, Fault
from tests.io_errors.trials import Trials

_DRIVE_EXTENTS = (*["drive"] * len(OUTAGES), *OUTAGES)  # as many dead drives as outages


def _grouped(calls: Iterable[Call], key: Callable[[Call], Hashable]) -> dict[Hashable, list[Call]]:
    groups = defaultdict(list)
    for call in sorted(calls):  # threads record them in any order
        groups[key(call)].append(call)
    return groups


def _one_of(calls: list[Call], random: Random) -> Call:
    """Choose a call so that each way to reach it is equally likely, however often it is taken."""
    return random.choice(random.choice([*_grouped(calls, lambda call: call.stack).values()]))


def _any_fault(calls: list[Call], random: Random) -> Fault:
    return Fault(_one_of(calls, random), random.choice(EXTENTS), random.choice(ERRNOS))


def _fixed_choice[T](site: str, choices: Sequence[T]) -> T:
    """Choose by the site's function, so that an edit which moves its line changes nothing."""
    return choices[crc32(site.rpartition(":")[2].encode()) % len(choices)]


def focused_faults(trials: Trials) -> Iterator[Fault]:
    """Yield the faults that the scenario's `focus` describes."""
    functions = trials.scenario.focus.split()
    calls = [call for call in trials.calls if call.site.rpartition(":")[2] in functions]
    # The last call has no later one that could make up for it.
    for group in _grouped(calls, lambda call: (call.stack, call.path)).values():
        yield Fault(group[-1], "once", errno.EHOSTDOWN)
    for site, group in _grouped(calls, lambda call: call.site).items():
        yield Fault(group[0], _fixed_choice(site, _DRIVE_EXTENTS), errno.EIO)
        yield Fault(group[-1], "file", errno.EHOSTDOWN)


class Sampler:
    """Chooses faults for one scenario after another, and remembers the sites that it has tried."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._tried: Counter[Hashable] = Counter()

    def at_new_sites(self, trials: Trials) -> Iterator[Fault]:
        """Yield a fault for each call site that no earlier scenario had. This uses no seed."""
        for site, calls in _grouped(trials.calls, lambda call: call.site).items():
            if not self._tried[site]:
                self._tried[site] += 1
                yield Fault(calls[0], "once", _fixed_choice(site, ERRNOS))

    def at_rare_sites(self, trials: Trials, count: int) -> Iterator[Fault]:
        """Yield faults for the pairs of a call site and its caller that were tried least."""
        groups = _grouped(trials.calls, lambda call: tuple(call.callers[:2]))
        keys = self._random.sample([*groups], len(groups))
        for key in sorted(keys, key=self._tried.__getitem__)[:count]:
            self._tried[key] += 1
            yield _any_fault(groups[key], self._random)
