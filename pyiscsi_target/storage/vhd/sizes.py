"""Choose between the two possible sizes of a VHD from Virtual PC, Virtual Server or old QEMU.

These programs round a disk down to whole cylinders and expose only what the geometry covers.
Hyper-V, 7-Zip and libvhdi expose `current_size`, which is up to 2 MB larger, and so does this
program, with two exceptions. A disk that has been served with the geometry size keeps it, because
hosts already know that size. So does a disk whose backup GPT is at the end of the geometry, because
the backup GPT must be in the last sector.
"""

from ..base import BackingStore
from ..blocks.image_file import ImageFile
from .format import SECTOR, DiskType
from .layout import Layout

_GPT_SIGNATURE = b"EFI PART"  # UEFI 2.10, table 5.5: the start of the header in the last sector


def choose_size(
    file: ImageFile, layout: Layout, parent: BackingStore | None, served_bytes: int | None
) -> None:
    """Set `layout.size_bytes`. Blocking. Raises StorageError.

    `served_bytes` is the size with which the disk was last served: None if it was never served, or
    0 if it was served by a version that used only the geometry. Any value other than the two
    possible sizes means that a different file was served. When a dynamic or differencing disk is
    served, the chosen size is written to its footers, so that all programs agree on it.
    """
    footer = layout.footer
    by_geometry = footer.geometry_bytes
    if by_geometry is None:
        return
    if served_bytes in (0, by_geometry, footer.current_size):
        keeps = served_bytes != footer.current_size
    else:
        is_of_parent = parent is not None and parent.size_bytes == by_geometry
        keeps = is_of_parent or _has_backup_gpt(file, layout, by_geometry)
    if not keeps and layout.has_room_for(footer.current_size):
        layout.size_bytes = footer.current_size
    if served_bytes is None or file.read_only or footer.disk_type == DiskType.FIXED:
        # Do not record the size. A fixed disk's size must keep matching the length of its file.
        return
    assert layout.footer_offset is not None
    layout.footer = footer.shown_as(layout.size_bytes)
    # Write the footer and its copy in turn, so that one of them is always intact.
    for offset in (layout.footer_offset, 0):
        file.write_blocking(offset, layout.footer.pack())
        file.flush_blocking()


def _has_backup_gpt(file: ImageFile, layout: Layout, end_bytes: int) -> bool:
    data_offset = layout.file_offset_of(end_bytes - SECTOR)
    return data_offset is not None and file.read_blocking(data_offset, SECTOR).startswith(
        _GPT_SIGNATURE
    )
