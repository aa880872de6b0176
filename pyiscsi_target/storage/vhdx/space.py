"""Manages the free space of a VHDX file.

New blocks get only space that reads as zeroes even after a power failure: space beyond the end of
the file, or space that was freed, punched and flushed. It therefore does not matter whether a
block's data, its log entry or the file's growth is lost.

Space that was unused when the file was opened may contain anything. On a file system without holes,
where punching means writing zeroes, so does freed space. Such space is punched and flushed when it
is needed, and the file grows only if there is none.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from ...util.rounding import div_round_up
from ..base import StorageError
from ..blocks.image_file import ImageFile
from .format import MIB

GROWTH_BYTES_MAX = 256 * MIB
_GAPS_MAX = 1024  # the most gaps that one call of `_clean` punches
# Without hole support, `_clean` zeroes this much at a time, unless one allocation needs more.
_ZEROED_BYTES = 32 * MIB


class SpaceMap:
    """Tracks which parts of the file are in use, with one byte for each MiB.

    Free space is `clean` if it is known to read as zeroes after any power failure.
    """

    _USED, _CLEAN = 1, 2

    def __init__(self) -> None:
        self._map = bytearray()
        # For each length in MiB, where to start searching: no clean range that long begins earlier.
        self._search_starts: dict[int, int] = {}

    @property
    def end_bytes(self) -> int:
        """The end of the last used MiB."""
        return (self._map.rfind(self._USED) + 1) * MIB

    def _reach(self, end: int) -> None:
        self._map.extend(bytes(max(0, end - len(self._map))))

    def claim(self, start_bytes: int, length_bytes: int) -> bool:
        """Mark whole MiB as used. Returns False, and changes nothing, if any is already used."""
        first, count = start_bytes // MIB, length_bytes // MIB
        self._reach(first + count)
        if self._map.find(self._USED, first, first + count) >= 0:
            return False
        self._map[first : first + count] = bytes((self._USED,)) * count
        return True

    def free(self, start_bytes: int, length_bytes: int, *, clean: bool) -> None:
        """Mark the range as free."""
        first, count = start_bytes // MIB, length_bytes // MIB
        self._reach(first + count)
        self._map[first : first + count] = bytes((self._CLEAN if clean else 0,)) * count
        self._search_starts.clear()

    def take_clean(self, length_bytes: int, end_bytes: int) -> int | None:
        """Claim the first clean range of this length below `end_bytes`, and return its start."""
        count = length_bytes // MIB
        search_start = self._search_starts.get(count, 0)
        first = self._map.find(bytes((self._CLEAN,)) * count, search_start, end_bytes // MIB)
        if first < 0:
            return None
        self._search_starts[count] = first
        self._map[first : first + count] = bytes((self._USED,)) * count
        return first * MIB

    def find_free(self, length_bytes: int, end_bytes: int) -> int | None:
        """Return the start of the first free range of this length below `end_bytes`, or None."""
        self._reach(end_bytes // MIB)
        is_used = self._map.replace(bytes((self._CLEAN,)), b"\0")
        first = is_used.find(bytes(length_bytes // MIB), 0, end_bytes // MIB)
        return None if first < 0 else first * MIB

    def cut(self, end_bytes: int) -> None:
        """Drop everything beyond the new end of the file."""
        del self._map[div_round_up(end_bytes, MIB) :]

    def gaps(self, end_bytes: int) -> Iterator[tuple[int, int]]:
        """Yield (start, length) of the ranges below `end_bytes` that are neither used nor clean."""
        self._reach(-(-end_bytes // MIB))
        for match in re.finditer(rb"\x00+", self._map):
            length = min(match.end() * MIB, end_bytes) - match.start() * MIB
            if length > 0:
                yield match.start() * MIB, length


class Space:
    """The free space of an open file. Only one task at a time may allocate.

    The file is extended in steps that double, up to `GROWTH_BYTES_MAX`, so that allocating small
    blocks rarely changes its size. `cut` truncates the space that was not used.
    """

    def __init__(self, file: ImageFile, used: SpaceMap, *, punches: bool) -> None:
        """`used` covers all structures and blocks. `punches` means that holes are supported."""
        self.punches = punches
        self._file = file
        self.map = used
        self._punched: list[tuple[int, int]] = []  # the ranges punched since the last flush
        self._grown_bytes = 0

    async def take(self, length_bytes: int) -> int:
        """Allocate clean space, extending the file if necessary. Raises StorageError."""
        offset = None
        with suppress(StorageError):  # if reusing space fails, extending the file may still succeed
            offset = await self.take_below(length_bytes, self._file.size_bytes)
        return await self._grow(length_bytes) if offset is None else offset

    async def take_below(self, length_bytes: int, end_bytes: int) -> int | None:
        """Allocate clean space that ends at or before `end_bytes`, or return None.

        Any block that has moved out of that space must be durable. Raises StorageError.
        """
        offset = self.map.take_clean(length_bytes, end_bytes)
        if offset is None and self.map.find_free(length_bytes, end_bytes) is not None:
            await self._clean(length_bytes, end_bytes)
            offset = self.map.take_clean(length_bytes, end_bytes)
        return offset

    async def _grow(self, length_bytes: int) -> int:
        offset = -(-max(self._file.size_bytes, self.map.end_bytes) // MIB) * MIB
        more_bytes = max(0, min(self._grown_bytes, GROWTH_BYTES_MAX) - length_bytes)
        try:
            await self._file.set_size(offset + length_bytes + more_bytes)
        except StorageError:
            more_bytes = 0  # there may be space for the block alone
            await self._file.set_size(offset + length_bytes)
        self._grown_bytes += length_bytes + more_bytes
        self.map.claim(offset, length_bytes)
        self.map.free(offset + length_bytes, more_bytes, clean=True)
        return offset

    def free(self, offset: int, length_bytes: int, *, clean: bool) -> None:
        """Free unreferenced space, which is `clean` if nothing was written to it."""
        self.map.free(offset, length_bytes, clean=clean)

    async def release(self, offsets: Iterable[int], length_bytes: int) -> None:
        """Free unreferenced space, and return it to the file system if that supports holes.

        Punched space can be allocated after the next flush. Raises StorageError.
        """
        failure: StorageError | None = None
        for offset in offsets:
            if not self.punches:
                self.map.free(offset, length_bytes, clean=False)
                continue
            try:
                await self._file.punch(offset, length_bytes)
            except StorageError as error:
                self.map.free(offset, length_bytes, clean=False)
                failure = error
            else:
                self._punched.append((offset, length_bytes))
        if failure is not None:
            raise failure

    async def _clean(self, length_bytes: int, end_bytes: int) -> None:
        """Durably zero the first free range of this length below `end_bytes`, so that it is clean.

        The same flush cleans further space: up to `_GAPS_MAX` gaps if the file supports holes, and
        otherwise a few more ranges of this length.
        """
        ranges: list[tuple[int, int]] = []
        for _ in range(1 if self.punches else max(1, _ZEROED_BYTES // length_bytes)):
            if (start := self.map.find_free(length_bytes, end_bytes)) is not None:
                # Keep the range marked as used until a flush has made it clean.
                self.map.claim(start, length_bytes)
                ranges.append((start, length_bytes))
        for start, length in list(islice(self.map.gaps(end_bytes), _GAPS_MAX * self.punches)):
            self.map.claim(start, length)
            ranges.append((start, length // MIB * MIB))
        try:
            while ranges:
                await self._file.punch(*ranges[0])
                self._punched.append(ranges.pop(0))
        finally:
            for start, length in ranges:
                self.map.free(start, length, clean=False)
        await self.flush()

    async def flush(self) -> None:
        """Flush the file, which makes previously punched space clean. Raises StorageError."""
        punched, self._punched = self._punched, []
        try:
            await self._file.flush()
        except BaseException:
            self._punched += punched
            raise
        for start, length in punched:
            self.map.free(start, length, clean=True)

    @property
    def unused_bytes(self) -> int:
        """The amount of free space whose content is unknown."""
        return sum(length for _, length in self.map.gaps(self._file.size_bytes))

    async def cut(self) -> None:
        """Durably truncate the free space at the end of the file.

        The log must be closed, because it records the file's minimum length ([MS-VHDX] section
        2.3.1.1). Raises StorageError.
        """
        end_bytes = self.map.end_bytes
        if end_bytes < self._file.size_bytes:
            self.map.cut(end_bytes)
            await self._file.set_size(end_bytes)
            await self._file.flush()
