"""The failed commands and Reject PDUs since the server started, in tables of a fixed size.

Hosts probe for optional commands all the time, and a fenced node may retry thousands of writes.
Neither may displace the one failure that explains a bug, so there are two rules:

- Repeats share a row. Commands that differ only in their block address or length are repeats.
- A full table drops the oldest row of its largest group. A group is the rows of one initiator with
  one status and sense key, so a flood of different failures displaces only its own kind.
"""

from collections.abc import Hashable
from dataclasses import dataclass

from ...scsi.commands.names import variant_of
from .records import CommandRecord, PduRecord

COMMAND_ROWS_MAX = 256
REJECT_ROWS_MAX = 64
_DESCRIPTOR_FORMAT = 0x72  # the response code of sense data in descriptor format


@dataclass(slots=True)
class Row[R: (CommandRecord, PduRecord)]:
    """A failure and its repeats."""

    last: R
    first_time_s: float
    count: int = 1


class FailureTable[R: (CommandRecord, PduRecord)]:
    """A table of at most `rows_max` failures. When it is full, its largest group loses a row."""

    def __init__(self, rows_max: int) -> None:
        self._free_rows = rows_max
        # The rows of each group, by key. Groups and rows are both ordered least recent first.
        self._groups: dict[Hashable, dict[Hashable, Row[R]]] = {}

    def add(self, record: R, group: Hashable, key: Hashable) -> None:
        """Count a failure. Its repeats have the same `group` and `key`."""
        rows = self._groups.pop(group, {})
        self._groups[group] = rows
        if (row := rows.pop(key, None)) is not None:
            row.last = record
            row.count += 1
            rows[key] = row
            return
        rows[key] = Row(record, record.time_s)
        if self._free_rows:
            self._free_rows -= 1
        else:
            self._drop_row()

    def _drop_row(self) -> None:
        group, rows = max(self._groups.items(), key=lambda item: len(item[1]))
        del rows[next(iter(rows))]
        if not rows:
            del self._groups[group]

    def rows(self) -> list[Row[R]]:
        """Return the rows, with the most recent failure last."""
        rows = [row for group in self._groups.values() for row in group.values()]
        return sorted(rows, key=lambda row: row.last.time_s)


class Failures:
    """The server's tables of failed commands and of Reject PDUs."""

    def __init__(self) -> None:
        self.commands = FailureTable[CommandRecord](COMMAND_ROWS_MAX)
        self.rejects = FailureTable[PduRecord](REJECT_ROWS_MAX)

    def add_command(self, record: CommandRecord) -> None:
        sense_key, sense_code = _cause_in(record.sense)
        source = record.source
        group = source.initiator, record.status, sense_key
        key = source.target, record.lun, record.disk, variant_of(record.cdb), sense_code
        self.commands.add(record, group, key)

    def add_reject(self, record: PduRecord) -> None:
        source = record.source
        # Anyone can open a discovery session under any name, so all of those are one group.
        group = source.initiator if source.target is not None else None
        key = source.initiator, source.target, record.request, record.result
        self.rejects.add(record, group, key)


def _cause_in(sense: bytes) -> tuple[bytes, bytes]:
    """Return the sense key and the additional sense code, plus any fixed-format field pointer."""
    if sense and sense[0] == _DESCRIPTOR_FORMAT:
        return sense[1:2], sense[2:4]
    return sense[2:3], sense[12:]
