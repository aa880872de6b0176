"""An open dynamic or differencing VHD.

`BlockImage` serves the requests, using `tables` and `allocation`. The footer's timestamp changes
before the first write after opening, so that an older child is rejected afterwards.
"""

from collections.abc import Sequence
from weakref import proxy

from ..base import BackingStore, Capabilities, Finding
from ..blocks.chain import ParentPaths
from ..blocks.image import BlockImage
from ..blocks.image_file import ImageFile
from ..blocks.layout import Piece
from .allocation import Allocator
from .check import findings
from .compact import Progress, compact
from .format import Footer
from .linkage import fits_parent
from .resize import require_size, resize
from .tables import Tables


class VhdDisk(BlockImage):
    """An open dynamic or differencing disk. Owns its file and `parent`."""

    def __init__(
        self, tables: Tables, capabilities: Capabilities, parent: BackingStore | None = None
    ) -> None:
        super().__init__(
            tables.file, tables.disk_bytes, tables.block_bytes, capabilities, tables.blocks, parent
        )
        self.tables = tables
        # Pass a weak reference, because a cycle would keep the tables in memory.
        self._allocator = Allocator(proxy(self), tables)
        # During a merge, the disk is written, but its children must stay valid.
        self._merging = False

    @property
    def footer(self) -> Footer:
        return self.tables.footer

    @property
    def parent_paths(self) -> ParentPaths:
        """The paths that a child records for its parent."""
        return self.tables.layout.parent_paths

    @property
    def may_be_incomplete(self) -> bool:
        """Whether the footer is missing, as after a crash or an incomplete copy."""
        return self.tables.layout.footer_missing

    def accepts_parent(self, file: ImageFile) -> bool:
        """Return whether `file` is a valid parent of this child. Blocking. Raises StorageError."""
        return fits_parent(self.tables.layout, file)

    # `BlockImage` methods

    def _pieces(self, block: int, start: int, end: int) -> list[Piece] | None:
        return self.tables.pieces(block, start, end)

    async def _load(self, block: int) -> None:
        await self.tables.load(block, self.changing)

    def _run_without_space(self, block: int) -> int:
        return self.tables.run_without_space(block)

    async def _prepare(
        self, block: int, start: int, end: int, *, becomes_zero: bool = False
    ) -> int:
        return await self._allocator.prepare(block, start, end)

    async def _discard(self, blocks: Sequence[int]) -> None:
        await self._allocator.discard(blocks)

    def _metadata_is_durable(self, offset_bytes: int, length_bytes: int) -> bool:
        return self.tables.is_durable

    async def _begin_writing(self) -> None:
        async with self.changing:
            if not self._writes_now:
                await self.stamp()
                self._writes_now = True

    async def flush(self) -> None:
        await self.tables.flush()

    async def settle(self) -> None:
        await self._allocator.wait()
        await self.tables.space.wait()
        await self.flush()

    async def _finish(self) -> None:
        await self._allocator.wait()
        if self._writes_now:
            await self._cut_unused_end()

    async def _cut_unused_end(self) -> None:
        await self.tables.space.close(self.tables.used_end_bytes())

    # Maintenance

    @property
    def expands_in_use(self) -> bool:
        """Whether the disk can be expanded while it is in use.

        It cannot if its parent is larger. The parent's extra data must then be masked with zeroes,
        which would conflict with first writes.
        """
        return self.parent is None or self.parent.size_bytes <= self.size_bytes

    async def resize(self, size_bytes: int) -> None:
        require_size(self.file.name, size_bytes, self.block_bytes)
        self._require_writable()
        await resize(self, self.tables, self._allocator, size_bytes, stamps=not self._merging)

    async def compact(self, progress: Progress) -> None:
        """Shrink the file as far as its blocks allow.

        The disk must not be in use, and must be closed afterwards. Raises StorageError.
        """
        await self.begin_merge()  # the content does not change, so children stay valid
        await compact(self, self.tables, self._allocator, progress)
        await self._cut_unused_end()

    async def findings(self) -> list[Finding]:
        """Return the anomalies that did not prevent opening the disk. Raises StorageError."""
        return await findings(self.tables)

    async def begin_merge(self) -> None:
        """Allow writes without invalidating the disk's children, until `stamp` is called."""
        self._require_writable()
        if self.footer.without_map() != self.footer:
            await self.tables.space.replace_footer(self.footer.without_map())
        self._merging = self._writes_now = True

    async def stamp(self) -> None:
        """Write a new timestamp durably, which invalidates existing children.

        An ambiguous size is resolved too, because otherwise programs that derive the size from the
        geometry would miss new data at the end of the disk. Raises StorageError.
        """
        footer = self.footer.stamped().without_map().shown_as(self.tables.disk_bytes)
        await self.tables.space.replace_footer(footer)

    async def adopt(self, child: BackingStore) -> None:
        """Durably take over a merged child's identity, so that its children accept this disk.

        Raises StorageError.
        """
        assert isinstance(child, VhdDisk)
        footer = self.footer.identified_as(child.footer).shown_as(self.tables.disk_bytes)
        await self.tables.space.replace_footer(footer)
