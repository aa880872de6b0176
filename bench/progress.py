"""Run measurements one by one, so that a failure or the time limit costs only those it affects."""

import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Sequence

import pytest

INTERRUPTED = "the run ended before this measurement"
OUT_OF_TIME = "skipped: the time limit was reached"
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


class Progress:
    """The results of a run so far. `save` is called whenever they change."""

    def __init__(
        self, names: Iterable[str], limit_s: float, save: Callable[[Progress], None]
    ) -> None:
        self.results: dict[str, list[object]] = {}
        self.missing = dict.fromkeys(names, INTERRUPTED)  # the reason for each name
        self.failed = False
        self.is_interrupted = False
        self._limit_s = limit_s
        self._save = save
        self._started_s = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

    def interrupt(self, *_: object) -> None:
        """End the run. Further signals are ignored, so that they cannot cut the cleanup short."""
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        self.is_interrupted = True
        raise KeyboardInterrupt

    def measure(self, name: str, measurement: Callable[[], Iterable[object]]) -> None:
        """Run a measurement. If it fails, the results that it has already yielded are kept."""

        def collect() -> None:
            for result in measurement():
                self.results.setdefault(name, []).append(result)
                log(f"[{self.elapsed_s:4.0f} s] {name}: {result}")
            del self.missing[name]

        self.run_group([name], collect)

    def run_group(self, names: Sequence[str], run: Callable[[], None]) -> None:
        """Call `run`, which sets up and runs these measurements, and record why any did not run."""
        reason = OUT_OF_TIME
        try:
            if self.elapsed_s < self._limit_s:
                run()
        except pytest.skip.Exception as skipped:  # the test helpers need root for some things
            reason = f"skipped: {skipped}"
        except Exception as error:
            if self.is_interrupted:  # Ctrl-C also reaches the servers, so cleaning up can fail
                raise KeyboardInterrupt from error
            log(traceback.format_exc())
            reason, self.failed = f"failed with {type(error).__name__}", True
        for name in names:
            if self.missing.get(name) == INTERRUPTED:
                self.missing[name] = reason
                log(f"{name}: {reason}")
        self._save(self)
