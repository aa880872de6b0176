"""The size of a disk by Virtual PC, Virtual Server or an old QEMU, which may have two.

These programs round a disk down to whole cylinders, and show only what the geometry covers.
Hyper-V, 7-Zip and libvhdi show `current_size`, up to 2 MB more, and so does this program. But a
disk that was served with the size of the geometry keeps it, because hosts know it by that. So does
one with a GPT whose backup is at the end of the geometry: its place is the last sector.
"""

from ..base import BackingStore
from ..blocks.image_file import ImageFile
from .format import SECTOR, DiskType
from .layout import Layout

_GPT_SIGNATURE = b"EFI PART"  # UEFI 2.10, table 5.5: it begins the header in the last sector


def choose_size(
    file: ImageFile, layout: Layout, parent: BackingStore | None, served_bytes: int | None
) -> None:
    """Set the size of the layout.

    `served_bytes`: the size with which the disk was served last. None: never; 0: by a version that
    knew only the geometry. If it is neither of the two sizes, another file was served. When a disk
    with blocks is served, its footers get the size, so that every program takes it from them alike.
    Blocking. Raises StorageError.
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
        return  # a fixed disk must end where its file does
    assert layout.footer_offset is not None
    layout.footer = footer.shown_as(layout.size_bytes)
    for offset in (layout.footer_offset, 0):  # one of them is always intact
        file.write_blocking(offset, layout.footer.pack())
        file.flush_blocking()


def _has_backup_gpt(file: ImageFile, layout: Layout, end_bytes: int) -> bool:
    place = layout.backend_of(end_bytes - SECTOR)
    return place is not None and file.read_blocking(place, SECTOR).startswith(_GPT_SIGNATURE)
