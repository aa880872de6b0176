"""Open a VHD of any type, including its parents, and repair a damaged footer."""

import logging
from collections.abc import Callable

from ...log import log_event
from ...util.rounding import round_up
from ..base import BackingStore, Capabilities, StorageError, StorageFault
from ..blocks.chain import ParentPaths
from ..blocks.image_file import ImageFile
from .check import FOOTER_MISSING
from .disk import VhdDisk
from .fixed import FixedVhd
from .format import ALIGNMENT_BYTES, FOOTER_BYTES, SECTOR, STAYS_THICK_VERSION, DiskType, Footer
from .layout import Layout, read_layout, read_origin
from .linkage import check_parent
from .sizes import choose_size
from .tables import Tables

FindParent = Callable[[ParentPaths], BackingStore]
_log = logging.getLogger(__name__)


def open_vhd(
    file: ImageFile,
    *,
    find_parent: FindParent | None = None,
    punches: bool = True,
    served_bytes: int | None = None,
    accepts_parent: bool = False,
    known: object = None,
) -> FixedVhd | VhdDisk:
    """Return the disk in an open, locked file, and take ownership of the file. Blocking.

    The disk is writable if the file is. `find_parent` opens the parent of a differencing disk
    read-only. `punches` indicates whether the file supports hole punching. For `served_bytes`, see
    `choose_size`. With `accepts_parent`, a modified parent is accepted, and a writable child
    records the parent's current identity. `known` may be the tables from when the file was last
    closed. They save reading the BAT if the file has not changed since.

    Raises StorageError: INVALID with the structure and offset, or an error from reading or from the
    parent. In that case the caller still owns the file.
    """
    tables = known if isinstance(known, Tables) else None
    if tables is None or (layout := _known_layout(file, tables)) is None:
        tables, layout = None, read_layout(file.read_blocking, file.size_bytes, file.name)
    if layout.footer_missing:
        log_event(_log, logging.WARNING, "image_incomplete", path=file.name, reason=FOOTER_MISSING)
    if not file.read_only:
        _repair_footers(file, layout)
    if layout.footer.disk_type == DiskType.FIXED:
        choose_size(file, layout, None, served_bytes)
        return FixedVhd(file, layout, _capabilities(file, ALIGNMENT_BYTES if punches else 0))
    parent = None
    if layout.footer.disk_type == DiskType.DIFFERENCING:
        parent = _open_parent(file, layout, find_parent, accepts=accepts_parent)
    choose_size(file, layout, parent, served_bytes)
    granularity = ALIGNMENT_BYTES if punches else layout.header.block_size
    stays_thick = parent is not None and layout.footer.creator_version == STAYS_THICK_VERSION
    capabilities = _capabilities(file, granularity, stays_thick)
    return VhdDisk(Tables(file, layout, tables), capabilities, parent)


def _known_layout(file: ImageFile, known: Tables) -> Layout | None:
    """Return the file's layout with the BAT from `known`, or None if the file has changed.

    Comparing the footer and the size suffices, because the time stamp changes before any write.
    """
    layout = read_origin(file.read_blocking, file.size_bytes, file.name)
    is_same = (layout.footer, file.size_bytes) == (known.footer, known.file.size_bytes)
    if not is_same or layout.footer_offset is None:
        return None
    if layout.footer.disk_type != DiskType.DIFFERENCING:
        layout.header = known.layout.header
    layout.table, layout.metadata = known.layout.table, known.layout.metadata
    return layout


def restack_vhd(disk: VhdDisk, find_parent: FindParent) -> VhdDisk:
    """Return a new disk that reuses a read-only disk's file and tables on its current parent."""
    parent = disk.parent and _open_parent(disk.file, disk.tables.layout, find_parent, accepts=False)
    return VhdDisk(disk.tables, disk.capabilities, parent)


def _capabilities(
    file: ImageFile, granularity_bytes: int, stays_thick: bool = False
) -> Capabilities:
    return Capabilities(
        read_only=file.read_only,
        deallocate_granularity_bytes=granularity_bytes,
        anchors=file.anchors,
        physical_block_bytes=ALIGNMENT_BYTES,
        logical_block_bytes=SECTOR,
        stays_thick=stays_thick,
    )


def _repair_footers(file: ImageFile, layout: Layout) -> None:
    """Restore a damaged footer from its copy, or vice versa. Raises StorageError.

    The footer at the end is missing if power failed while the file was being extended.
    """
    footer = layout.footer.pack()
    if layout.footer_offset is None:
        last = file.size_bytes // SECTOR * SECTOR
        fits = file.size_bytes == last and last - FOOTER_BYTES >= layout.used_end_bytes()
        offset = last - FOOTER_BYTES if fits else round_up(file.size_bytes, SECTOR)
        file.write_blocking(offset, footer)
        file.flush_blocking()
        layout.footer_offset = offset
    if not layout.copy_intact:
        file.write_blocking(0, footer)
        file.flush_blocking()
        layout.copy_intact = True


# Parents


def _open_parent(
    file: ImageFile, layout: Layout, find_parent: FindParent | None, *, accepts: bool
) -> FixedVhd | VhdDisk:
    if find_parent is None:
        message = f"its parent {layout.parent_paths.name!r} was not opened"
        raise StorageError(StorageFault.INVALID, message, subject=file.name)
    parent = find_parent(layout.parent_paths)
    try:
        if not isinstance(parent, FixedVhd | VhdDisk):
            raise StorageError(StorageFault.INVALID, "its parent is not a VHD", subject=file.name)
        if accepts or layout.footer.identity == parent.footer.identity:
            # Equal identities mean that the child was merged into the parent but not yet deleted,
            # so both hold the same data.
            if not file.read_only:
                record_parent(file, layout, parent.footer)
        elif doubt := check_parent(layout, file.name, parent.footer, parent.file.name):
            log_event(_log, logging.WARNING, "parent_time_differs", path=file.name, reason=doubt)
    except BaseException:
        parent.close_blocking()
        raise
    return parent


def record_parent(file: ImageFile, layout: Layout, parent: Footer) -> None:
    """Record the parent's identity in the child's header, unless it is there already.

    This must be done before the child's own identity changes.
    """
    if layout.header.parent_identity != parent.identity:
        layout.header = layout.header.with_parent(parent)
        # Only the first sector has changed.
        file.write_blocking(layout.footer.data_offset, layout.header.pack()[:SECTOR])
        file.flush_blocking()
