"""Open a VHD of any type, including its parents, and repair a damaged footer."""

import logging
import os
from collections.abc import Callable
from uuid import UUID

from ...log import log_event
from ..base import BackingStore, Capabilities, StorageError, StorageFault
from ..blocks.chain import ParentPaths, how_to_accept
from ..blocks.image_file import ImageFile
from .check import FOOTER_MISSING
from .disk import VhdDisk
from .fixed import FixedVhd
from .format import (
    ALIGNMENT_BYTES,
    CREATOR_APPLICATION,
    FOOTER_BYTES,
    SECTOR,
    STAYS_THICK_VERSION,
    DiskType,
    Footer,
    Header,
    stamp_of,
)
from .layout import Layout, read_layout, read_origin
from .sizes import choose_size
from .tables import Tables

FindParent = Callable[[ParentPaths], BackingStore]
_log = logging.getLogger(__name__)
CLOCK_SLACK_S = 2  # file systems round modification times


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
    records the parent's current identity. If `known` are the tables with which the file was closed,
    and it has not changed since, its BAT is not read.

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
    """Return the layout of a file unless it has changed. A write changes the time stamp first."""
    layout = read_origin(file.read_blocking, file.size_bytes, file.name)
    is_same = (layout.footer, file.size_bytes) == (known.footer, known.file.size_bytes)
    if not is_same or layout.footer_offset is None:
        return None
    if layout.footer.disk_type != DiskType.DIFFERENCING:
        layout.header = known.layout.header
    layout.table, layout.metadata = known.layout.table, known.layout.metadata
    return layout


def restack_vhd(disk: VhdDisk, find_parent: FindParent) -> VhdDisk:
    """Return a disk with the file and tables of a read-only one, on the parent that it has now."""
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
        offset = last - FOOTER_BYTES if fits else -(-file.size_bytes // SECTOR) * SECTOR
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
        message = f"{file.name}: its parent {layout.parent_paths.name!r} was not opened"
        raise StorageError(StorageFault.INVALID, message)
    parent = find_parent(layout.parent_paths)
    try:
        if not isinstance(parent, FixedVhd | VhdDisk):
            message = f"{file.name}: its parent is not a VHD"
            raise StorageError(StorageFault.INVALID, message)
        if accepts or layout.footer.identity == parent.footer.identity:
            # Equal identities mean that the child was merged into the parent but not yet deleted,
            # so both hold the same data.
            if not file.read_only:
                record_parent(file, layout, parent.footer)
        else:
            _check_parent(file, layout.footer, layout.header, parent)
    except BaseException:
        parent.close_blocking()
        raise
    return parent


def record_parent(file: ImageFile, layout: Layout, parent: Footer) -> None:
    """Write the parent's identity to the header, before the child's own identity changes."""
    if layout.header.parent_identity != parent.identity:
        layout.header = layout.header.with_parent(parent)
        # Only the first sector has changed.
        file.write_blocking(layout.footer.data_offset, layout.header.pack()[:SECTOR])
        file.flush_blocking()


def _check_parent(
    file: ImageFile, child: Footer, header: Header, parent: FixedVhd | VhdDisk
) -> None:
    """Raise StorageError unless this is the disk that the child was created from.

    VHD 1.0, "Dynamic Disk Header Format": Parent Unique ID and Parent Time Stamp.
    """
    name, footer = parent.file.name, parent.footer
    if footer.unique_id != header.parent_unique_id:
        message = (
            f"{file.name}: its parent {name} is a different disk: its unique ID is"
            f" {UUID(bytes=footer.unique_id)}, not {UUID(bytes=header.parent_unique_id)}"
        )
        raise StorageError(StorageFault.INVALID, f"{message}; {how_to_accept(file.name)}")
    if _time_stamp_matches(header.parent_time_stamp, footer, name):
        return
    message = (
        f"its parent {name} was modified after this child was created (its time stamp is"
        f" {footer.time_stamp}, not {header.parent_time_stamp}), so the data may be inconsistent"
    )
    if _is_by_this_program(child, header):
        message = f"{file.name}: {message}; {how_to_accept(file.name)}"
        raise StorageError(StorageFault.INVALID, message)
    log_event(_log, logging.WARNING, "parent_time_differs", path=file.name, reason=message)


def fits_parent(child: Layout, parent: Footer, parent_name: str) -> bool:
    """Whether `_open_parent` would accept this disk as the child's parent."""
    header = child.header
    return child.footer.identity == parent.identity or (
        parent.unique_id == header.parent_unique_id
        and (
            _time_stamp_matches(header.parent_time_stamp, parent, parent_name)
            or not _is_by_this_program(child.footer, header)
        )
    )


def _is_by_this_program(footer: Footer, header: Header) -> bool:
    """Whether this program created the child, and therefore recorded the parent's time stamp.

    In that case the stamp is the only evidence that the parent has changed. Other programs record 0
    (Windows 10) or the modification time of the parent file (XenServer, VirtualBox, DiscUtils),
    which copying does not preserve. Windows uses the same creator code but reserves more space for
    the paths.
    """
    return (
        footer.creator_application == CREATOR_APPLICATION
        and header.parent_time_stamp != 0
        and all(one.data_space - one.data_length < SECTOR for one in header.locators)
    )


def _time_stamp_matches(stamp: int, footer: Footer, name: str) -> bool:
    """Whether the recorded time stamp matches the parent.

    Some tools record the time stamp in the parent's footer, and others the modification time of its
    file. The modification time is the later of the two, unless the parent was changed afterwards.
    """
    if stamp <= footer.time_stamp:
        return stamp == footer.time_stamp
    try:
        modified = stamp_of(os.stat(name).st_mtime)
    except (OSError, ValueError):
        return False
    return abs(modified - stamp) <= CLOCK_SLACK_S
