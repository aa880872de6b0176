"""Warns the initiators of a thin disk before its storage runs out of space.

A Windows cluster may take the whole disk offline when one write fails for lack of space, so the
default threshold scales with the disk to leave time to react. By default there is no warning if the
free space is enough for the disk to be filled completely.
"""

from ..config.model import DiskConfig
from ..config.tables.fields import MAX_SPACE_WARNING_BYTES
from ..scsi.logical_unit import LogicalUnit

DEFAULT_SHARE = 10  # a tenth of the disk
DEFAULT_MIN_BYTES = 1 << 30


def warning_bytes(config: DiskConfig, size_bytes: int) -> int:
    """Return the amount of free space below which initiators are warned, or 0 for never."""
    if config.space_warning is not None:
        return config.space_warning
    return min(max(size_bytes // DEFAULT_SHARE, DEFAULT_MIN_BYTES), MAX_SPACE_WARNING_BYTES)


class FreeSpace:
    """Tracks the free space for one disk between probes."""

    def __init__(self, unit: LogicalUnit) -> None:
        self._unit = unit
        self._written_bytes = 0  # total written at the time of the last probe
        self.runs_low = False  # writes will soon reach the threshold, so probe more often

    def found(
        self, config: DiskConfig, available_bytes: int | None, allocated_bytes: int | None
    ) -> None:
        """Handle a probe result. `allocated_bytes` is the space used by the writable image."""
        unit = self._unit
        is_sparse = allocated_bytes is not None and allocated_bytes < unit.store.size_bytes
        can_grow = unit.thin or unit.store.capabilities.stays_thick
        # A disk that is not thin can still need more space, as a fixed VHD does after a snapshot.
        if is_sparse and not (config.thin or unit.read_only):
            can_grow = True
        threshold_bytes = unit.settings.space_warning_bytes if can_grow else 0
        if available_bytes is not None and config.space_warning is None:
            missing_bytes = unit.store.size_bytes - (allocated_bytes or 0)
            if missing_bytes <= available_bytes:
                threshold_bytes = 0
        written_bytes = unit.statistics.write_bytes
        since_bytes, self._written_bytes = written_bytes - self._written_bytes, written_bytes
        self.runs_low = (
            threshold_bytes > 0
            and available_bytes is not None
            and 0 <= available_bytes - threshold_bytes < 2 * since_bytes
        )
        unit.notice_space(available_bytes if threshold_bytes else None)
