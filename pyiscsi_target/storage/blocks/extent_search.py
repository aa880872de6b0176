"""Finds the extents of a chain of images, with a bounded amount of work per call.

The search proceeds in batches. In a batch, each layer asks its parent once and its file once,
however fragmented its blocks are, and any of them may shorten the batch. Batches start small and
grow, so that a caller who needs one extent does not pay for a thousand.

Work is counted in pieces. A call starts no further batch once it has done its maximum, and in a
batch, each layer does about an equal share of that maximum. A quick query has a much lower maximum,
because some hosts send one before each read.

Layers pass on only their holes, which are the extents that are not mapped. Whatever no layer has
shown to be a hole is data.

A query for a single extent may report holes as data, because QEMU walks a whole disk that way, and
reads zeroes faster than a deep chain can find them. All other queries are exact.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ...util.rounding import round_up
from ..base import QUICK_EXTENTS, BackingStore, Extent, Provisioning, append, end_of
from .layout import Layer, Piece, Source

# The largest budget of one batch of the search. The budget limits how many blocks each layer
# examines, and how many holes it lists in its file.
_BUDGET_MAX = 1024
_BLOCK_COST = 4  # the budget used by an unfragmented block, or a run of unallocated blocks
_FRAGMENTED_BYTES_PER_COST = 64 << 10

_PIECES_MAX = 1 << 13  # no new batch starts once all layers have examined this many pieces
_QUICK_PIECES_MAX = 320
# Each batch of a quick query is this many times larger than the last, instead of twice as large,
# because there is time for only a few batches.
_QUICK_GROWTH = 16
_PIECES_PER_LOAD = 16  # reading a block's metadata counts as this many pieces of work
_PIECES_PER_QUERY = 32  # a call in a thread counts as this many pieces of work

# A query for a single extent may use the two approximations below.
# A child's pieces that are shorter than this count as data, because hosts see no smaller holes.
_FRAGMENT_BYTES = 32 << 10
# If the search ends within data, that data is assumed to continue to a multiple of this size.
_ASSUMED_DATA_BYTES = 8 << 20

_Pieces = list[tuple[int, Piece]]  # consecutive, each with its offset in the disk


class _Budget(NamedTuple):
    """What each layer may examine in one batch."""

    size: int  # limits how many blocks are examined, and how many holes are listed in the file
    pieces: int
    skips_fragments: bool  # whether pieces shorter than `_FRAGMENT_BYTES` count as data


class _Batch(NamedTuple):
    """The ordered holes of a range, which has been searched up to `end_bytes`."""

    holes: list[Extent]
    end_bytes: int
    pieces: int = 0  # the work that the search took, counted in pieces


async def find_extents(image: Layer, start: int, end: int, limit: int) -> list[Extent]:
    """Return the first extents of [start, end), possibly more than `limit`. Raises StorageError."""
    found: list[Extent] = []
    pieces_max, growth = _PIECES_MAX, 2
    if limit <= QUICK_EXTENTS:
        pieces_max, growth = _QUICK_PIECES_MAX, _QUICK_GROWTH
    pieces_per_layer = -(-pieces_max // _count_layers(image))
    is_single = limit == 1
    size = 2 * limit
    pieces = 0
    while start < end and len(found) <= limit and pieces < pieces_max:
        size = min(size, _BUDGET_MAX)
        batch = await _search(image, start, end, _Budget(size, pieces_per_layer, is_single))
        size *= growth
        pieces += batch.pieces
        for hole in batch.holes:
            if start < hole.offset_bytes:
                append(found, Extent(start, hole.offset_bytes - start, Provisioning.MAPPED))
            append(found, hole)
            start = end_of(hole)
        if start < batch.end_bytes:
            append(found, Extent(start, batch.end_bytes - start, Provisioning.MAPPED))
        start = batch.end_bytes
    if is_single and len(found) == 1 and found[0].state is Provisioning.MAPPED:
        stop = min(round_up(start, _ASSUMED_DATA_BYTES), end)
        append(found, Extent(start, stop - start, Provisioning.MAPPED))
    return found


def _count_layers(store: BackingStore | None) -> int:
    count = 0
    while isinstance(store, Layer):
        count += 1
        store = store.parent
    return count


async def _search(layer: Layer, start: int, end: int, budget: _Budget) -> _Batch:
    """Find the holes of a layer and its parents from `start`, as far as the budget allows."""
    pieces, examined = await _first_pieces(layer, start, end, budget)
    last_offset, last_piece = pieces[-1]
    end = last_offset + last_piece.length_bytes
    own = await _search_file(layer, pieces, end, budget)
    inherited = await _search_parent(layer.parent, pieces, own.end_bytes, budget)
    end = inherited.end_bytes
    holes = own.holes + inherited.holes
    for first, stop in _ranges_from(Source.ZEROES, pieces, end):
        holes.append(Extent(first, stop - first, Provisioning.DEALLOCATED))
    holes.sort(key=end_of)
    await asyncio.sleep(0)
    examined += own.pieces + inherited.pieces
    return _Batch([*_within(holes, [(start, end)])], end, examined)


async def _first_pieces(
    layer: Layer, position: int, end: int, budget: _Budget
) -> tuple[_Pieces, int]:
    """Return as many pieces as the budget allows, and the work that this took."""
    found: _Pieces = []
    cost = examined = 0
    while position < end and cost < budget.size and examined < budget.pieces:
        loads_before = layer.loads
        pieces = await layer.next_pieces(position, end)
        for piece in pieces[: budget.pieces]:
            found.append((position, piece))
            position += piece.length_bytes
        examined += len(pieces)
        if layer.loads != loads_before:
            examined += _PIECES_PER_LOAD
        cost += _BLOCK_COST
        if len(pieces) > 1:
            cost += layer.block_bytes // _FRAGMENTED_BYTES_PER_COST
    return found, examined


async def _search_file(layer: Layer, pieces: _Pieces, end: int, budget: _Budget) -> _Batch:
    """Find the holes in those pieces that are in the layer's file."""
    stored = [(offset, piece) for offset, piece in pieces if piece.source is Source.FILE]
    if budget.skips_fragments and layer.parent is not None:
        stored = [
            (offset, piece) for offset, piece in stored if piece.length_bytes >= _FRAGMENT_BYTES
        ]
    if not (stored and layer.file.anchors):
        return _Batch([], end)
    ranges = [(piece.at_bytes, piece.at_bytes + piece.length_bytes) for _, piece in stored]
    extents = await layer.file.extents(ranges, len(ranges) + min(budget.size, budget.pieces))
    examined = _PIECES_PER_QUERY + max(0, len(extents) - len(ranges))
    in_file = iter(extents)
    holes: list[Extent] = []
    for position, piece in stored:
        stop = position + piece.length_bytes
        while position < stop:
            extent = next(in_file, None)
            if extent is None:
                # Round the batch's end up to a disk block, since file system blocks may be smaller.
                rest = -position % layer.capabilities.logical_block_bytes
                return _Batch(holes, min(position + rest, stop), examined)
            if extent.state is not Provisioning.MAPPED:
                holes.append(Extent(position, extent.length_bytes, extent.state))
            position += extent.length_bytes
    return _Batch(holes, end, examined)


async def _search_parent(
    parent: BackingStore | None, pieces: _Pieces, end: int, budget: _Budget
) -> _Batch:
    """Find the holes in those pieces before `end` that come from the parent.

    The parent's anchored extents count as deallocated, because the child cannot use their space.
    """
    ranges = _ranges_from(Source.PARENT, pieces, end)
    if parent is None or not ranges:
        return _Batch([], end)
    start = ranges[0][0]
    stop = min(ranges[-1][1], parent.size_bytes)
    if start >= stop:
        batch = _Batch([], start)
    elif isinstance(parent, Layer):
        batch = await _search(parent, start, stop, budget)
    else:
        extents = await parent.extents(start, stop - start, min(budget.size, budget.pieces))
        unmapped = [extent for extent in extents if extent.state is not Provisioning.MAPPED]
        batch = _Batch(unmapped, end_of(extents[-1]), _PIECES_PER_QUERY + len(extents))
    holes = [
        Extent(hole.offset_bytes, hole.length_bytes, Provisioning.DEALLOCATED)
        for hole in batch.holes
    ]
    if batch.end_bytes < stop:
        end = batch.end_bytes
    elif parent.size_bytes < end:
        holes.append(Extent(parent.size_bytes, end - parent.size_bytes, Provisioning.DEALLOCATED))
    return _Batch([*_within(holes, ranges)], end, batch.pieces)


def _ranges_from(source: Source, pieces: _Pieces, end: int) -> list[tuple[int, int]]:
    """Return (start, end) of each run of pieces from this source that starts before `end`."""
    ranges: list[tuple[int, int]] = []
    for offset, piece in pieces:
        if piece.source is source and offset < end:
            stop = offset + piece.length_bytes
            if ranges and ranges[-1][1] == offset:
                ranges[-1] = ranges[-1][0], stop
            else:
                ranges.append((offset, stop))
    return ranges


def _within(holes: Sequence[Extent], ranges: Sequence[tuple[int, int]]) -> Iterator[Extent]:
    """Yield the parts of the holes that are within the ranges. Both are ordered."""
    remaining = deque(holes)
    for start, end in ranges:
        while remaining and remaining[0].offset_bytes < end:
            hole = remaining[0]
            first = max(start, hole.offset_bytes)
            stop = min(end, end_of(hole))
            if first < stop:
                yield Extent(first, stop - first, hole.state)
            if end_of(hole) > end:
                break
            remaining.popleft()
