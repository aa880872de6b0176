"""The disks on which the tests of Microsoft's drivers run, and parsers for their responses."""

from typing import Any, NamedTuple

import pytest

from tests.support.storage.images import MIB

DISK_BYTES = 96 * MIB


class DiskType(NamedTuple):
    """An image format with a logical sector size."""

    extension: str
    sector_bytes: int

    def __str__(self) -> str:
        return f"{self.extension}-{self.sector_bytes}"

    def config(self, name: str = "disk", **settings: Any) -> dict[str, Any]:
        """Return the config table of such a disk."""
        path = f"{name}.{self.extension}"
        return {"path": path, "size": DISK_BYTES, "block_size": self.sector_bytes, **settings}


DISK_TYPES = (
    DiskType("vhdx", 512),
    DiskType("img", 4096),
    DiskType("vhd", 512),  # the format has no other sector size
    DiskType("vhdx", 4096),
    DiskType("img", 512),
)
each_disk_type = pytest.mark.parametrize("disk_type", DISK_TYPES, ids=str)


def mode_pages(data: bytes) -> dict[int, bytes]:
    """Return the pages of a complete MODE SENSE(6) response, with their headers, by page code."""
    assert data[0] + 1 == len(data)
    pages = {}
    offset = 4 + data[3]
    while offset < len(data):
        end = offset + 2 + data[offset + 1]
        pages[data[offset] & 0x3F] = data[offset:end]
        offset = end
    assert offset == len(data)
    return pages


def logical_unit_designators(page: bytes) -> dict[int, bytes]:
    """Return the logical unit's designators in VPD page 83h, by designator type.

    Windows reads only 255 bytes of the page, so a truncated designator does not count.
    """
    designators = {}
    offset = 4
    while offset + 4 <= len(page):
        association = page[offset + 1] >> 4 & 0x03
        end = offset + 4 + page[offset + 3]
        if association == 0 and end <= len(page):
            designators[page[offset + 1] & 0x0F] = page[offset + 4 : end]
        offset = end
    return designators
