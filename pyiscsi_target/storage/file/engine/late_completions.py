"""Detects that the kernel completes durable writes and syncs late, because the CPUs are busy.

With AIO, a kernel worker runs the sync and delivers the result. On busy CPUs, that worker often
waits for a whole time slice, whereas a thread that sleeps in the system call is woken
immediately. On idle CPUs, the thread is slower. Threads are therefore used only after late
completions, and AIO is tried again regularly. A drive with slow flushes, such as an SSD without
power-loss protection, looks the same, and there a thread costs little compared with a flush.
"""

from time import monotonic

# A completion that takes longer is late. The limit is less than a time slice, so only a drive with
# fast flushes stays below it.
LATE_S = 0.002
SAMPLES = 16  # the number of completions that the average covers, roughly
LATE_SHARE = 0.2
RETRY_S = 1.0


class LateCompletions:
    """Tracks how many of one file's recent syncs and durable writes AIO has completed late."""

    __slots__ = ("_late_share", "_retry_at_s")

    def __init__(self) -> None:
        self._late_share = self._retry_at_s = 0.0

    def record(self, elapsed_s: float) -> None:
        """Record the latency of a completion."""
        self._late_share += ((elapsed_s > LATE_S) - self._late_share) / SAMPLES
        if elapsed_s > LATE_S and self._late_share > LATE_SHARE:
            self._late_share, self._retry_at_s = LATE_SHARE / 2, monotonic() + RETRY_S

    def prefers_thread(self) -> bool:
        """Return whether a blocking call in a thread is expected to complete sooner."""
        return monotonic() < self._retry_at_s
