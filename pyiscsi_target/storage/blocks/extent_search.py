"""Finds the extents of a chain of images, with a bounded amount of work per call.

The search proceeds in batches. In a batch, each layer asks its parent once and its file once,
however fragmented its blocks are, and any of them may shorten the batch. Batches start small and
double, so that a caller who needs one extent does not pay for a thousand.

Layers pass on only their holes, which are the extents that are not mapped. Whatever no layer has
shown to be a hole is data.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..base import BackingStore, Extent, Provisioning, append, end_of
from .layout import Layer, Piece, Source

# A batch's budget limits both the blocks that each layer examines, and the holes in its file.
_BUDGET_MAX = 1024
_BLOCK_COST = 4  # of a block in one piece, or a run of unallocated blocks
_FRAGMENTED_BYTES_PER_COST = 64 << 10

_PIECES_MAX = 1 << 13  # in all layers, after which no further batch starts
_PIECES_PER_QUERY = 64  # take about as long as a call in a thread

_Pieces = list[tuple[int, Piece]]  # consecutive, each with its offset in the disk


class _Batch(NamedTuple):
    """The ordered holes of a range, which has been searched up to `end_bytes`."""

    holes: list[Extent]
    end_bytes: int
    pieces: int = 0  # that were examined


async def find_extents(image: Layer, start: int, end: int, limit: int) -> list[Extent]:
    """Return the first extents of [start, end), which may exceed `limit`. Raises StorageError."""
    found: list[Extent] = []
    budget = limit
    pieces = 0
    while start < end and len(found) <= limit and pieces < _PIECES_MAX:
        budget = min(2 * budget, _BUDGET_MAX)
        batch = await _search(image, start, end, budget)
        pieces += batch.pieces
        for hole in batch.holes:
            if start < hole.offset_bytes:
                append(found, Extent(start, hole.offset_bytes - start, Provisioning.MAPPED))
            append(found, hole)
            start = end_of(hole)
        if start < batch.end_bytes:
            append(found, Extent(start, batch.end_bytes - start, Provisioning.MAPPED))
        start = batch.end_bytes
    return found


async def _search(layer: Layer, start: int, end: int, budget: int) -> _Batch:
    """Search one batch in a layer and its parents."""
    pieces = await _first_pieces(layer, start, end, budget)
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
    examined = inherited.pieces + len(pieces) + _PIECES_PER_QUERY
    return _Batch([*_within(holes, [(start, end)])], end, examined)


async def _first_pieces(layer: Layer, position: int, end: int, budget: int) -> _Pieces:
    """Return the pieces of as many blocks as the budget allows."""
    found: _Pieces = []
    while position < end and budget > 0:
        pieces = await layer.next_pieces(position, end)
        for piece in pieces:
            found.append((position, piece))
            position += piece.length_bytes
        budget -= _BLOCK_COST
        if len(pieces) > 1:
            budget -= layer.block_bytes // _FRAGMENTED_BYTES_PER_COST
    return found


async def _search_file(layer: Layer, pieces: _Pieces, end: int, budget: int) -> _Batch:
    """Find the holes in those pieces that are in the layer's file."""
    stored = [(offset, piece) for offset, piece in pieces if piece.source is Source.FILE]
    if not (stored and layer.file.anchors):
        return _Batch([], end)
    ranges = [(piece.at_bytes, piece.at_bytes + piece.length_bytes) for _, piece in stored]
    in_file = iter(await layer.file.extents(ranges, len(ranges) + budget))
    holes: list[Extent] = []
    for position, piece in stored:
        stop = position + piece.length_bytes
        while position < stop:
            extent = next(in_file, None)
            if extent is None:
                # The file system's blocks may be smaller than the disk's.
                rest = -position % layer.capabilities.logical_block_bytes
                return _Batch(holes, min(position + rest, stop))
            if extent.state is not Provisioning.MAPPED:
                holes.append(Extent(position, extent.length_bytes, extent.state))
            position += extent.length_bytes
    return _Batch(holes, end)


async def _search_parent(
    parent: BackingStore | None, pieces: _Pieces, end: int, budget: int
) -> _Batch:
    """Find the holes in those pieces before `end` that come from the parent.

    Its anchored extents count as deallocated, because the child cannot use their space.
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
        extents = await parent.extents(start, stop - start, budget)
        unmapped = [extent for extent in extents if extent.state is not Provisioning.MAPPED]
        batch = _Batch(unmapped, end_of(extents[-1]), len(extents))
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
