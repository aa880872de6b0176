"""Mode pages, read with MODE SENSE(6)."""

from . import requests
from .nodes import Nexus
from .outcome import Failed

CACHING, EXCEPTIONS, ALL = 0x08, 0x1C, 0x3F
_WCE = 0x04  # byte 2 of the caching page
# Device specific parameter (SBC-4, Mode parameter header)
_WRITE_PROTECT = 0x80
DPOFUA = 0x10


async def read_mode_data(nexus: Nexus, page: int) -> bytes:
    """Read a mode page, including the mode parameter header. Raises Failed."""
    request = requests.mode_sense_6(page)
    data = (await nexus.good(request)).data
    if len(data) < 4 or data[0] + 1 < len(data):
        raise Failed(f"{request.name}: {len(data)} bytes", "a header with a matching data length")
    return data


async def read_mode_page(nexus: Nexus, page: int) -> bytes:
    """Read a mode page without the mode parameter header. Raises Failed."""
    data = await read_mode_data(nexus, page)
    body = data[4 + data[3] :]
    if len(body) < 3 or (body[0] & 0x3F) != page or len(body) < 2 + body[1]:
        raise Failed(
            f"{len(data)} bytes of mode data without page {page:02X}h", "the complete page"
        )
    return body


async def is_write_protected(nexus: Nexus) -> bool:
    """Return whether the disk is write-protected (the WP bit). Raises Failed."""
    return bool((await read_mode_data(nexus, CACHING))[2] & _WRITE_PROTECT)


async def supports_fua(nexus: Nexus) -> bool:
    """Return whether the disk supports FUA (the DPOFUA bit). Raises Failed."""
    return bool((await read_mode_data(nexus, CACHING))[2] & DPOFUA)


async def has_write_cache(nexus: Nexus) -> bool:
    """Return whether the disk's write cache is enabled (the WCE bit). Raises Failed."""
    return bool((await read_mode_page(nexus, CACHING))[2] & _WCE)
