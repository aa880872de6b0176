"""Vital product data pages, including the designators in page 83h that identify a disk."""

from collections.abc import Mapping
from dataclasses import dataclass

from ..client.answers import page_length
from ..scsi.commands.vpd import (
    ASSOCIATION_LOGICAL_UNIT,
    CODE_SET_BINARY,
    CODE_SET_UTF8,
    DESIGNATOR_EUI64,
    DESIGNATOR_NAA,
    DESIGNATOR_SCSI_NAME_STRING,
)
from . import requests
from .nodes import Nexus
from .outcome import Failed
from .wording import describe_bytes, printable

SUPPORTED_PAGES, SERIAL_NUMBER, DEVICE_IDENTIFICATION = 0x00, 0x80, 0x83
BLOCK_LIMITS, CHARACTERISTICS, PROVISIONING = 0xB0, 0xB1, 0xB2
_ALLOCATION_LENGTH = 4096

# Designators that are world wide names: name and code set (SPC-5 clause 7.7.6)
WORLD_WIDE: Mapping[int, tuple[str, int]] = {
    DESIGNATOR_EUI64: ("EUI-64", CODE_SET_BINARY),
    DESIGNATOR_NAA: ("NAA", CODE_SET_BINARY),
    DESIGNATOR_SCSI_NAME_STRING: ("SCSI name", CODE_SET_UTF8),
}
# An NAA designator's length in bytes, by its first four bits (SPC-5 clause 7.7.6.6).
_NAA_LENGTHS = {0x2: 8, 0x3: 8, 0x5: 8, 0x6: 16}
_EUI64_LENGTHS = (8, 12, 16)  # SPC-5 clause 7.7.6.5


@dataclass(frozen=True, slots=True)
class Designator:
    """One designation descriptor of page 83h (SPC-5 clause 7.7.6.1)."""

    association: int
    type: int
    code_set: int
    value: bytes

    @property
    def flaw(self) -> str:
        """Why this is not a valid WWN, or an empty string if it is valid."""
        if self.type not in WORLD_WIDE:
            return f"type {self.type} is not a world wide name"
        name, code_set = WORLD_WIDE[self.type]
        if self.code_set != code_set:
            return f"{name} with code set {self.code_set} instead of {code_set}"
        if self.type == DESIGNATOR_NAA:
            length = _NAA_LENGTHS.get(self.value[0] >> 4) if self.value else None
            if length is None:
                return f"NAA of an unknown format ({describe_bytes(self.value)})"
            return "" if len(self.value) == length else f"NAA of {len(self.value)} bytes"
        if self.type == DESIGNATOR_EUI64:
            valid = len(self.value) in _EUI64_LENGTHS
            return "" if valid else f"EUI-64 of {len(self.value)} bytes"
        valid = self.value.startswith((b"naa.", b"eui.", b"iqn."))
        return "" if valid else "a SCSI name string without naa., eui. or iqn."

    def __str__(self) -> str:
        name = WORLD_WIDE.get(self.type, (f"type {self.type}", 0))[0]
        if self.type == DESIGNATOR_SCSI_NAME_STRING:
            return f"{name} {printable(self.value.rstrip(bytes(1)))}"
        return f"{name} {self.value.hex().upper()}"


async def read_page(nexus: Nexus, page: int, *, lun: int | None = None) -> bytes:
    """Read a page, and return it without its header. Raises Failed."""
    data = (await nexus.good(requests.inquiry(page, _ALLOCATION_LENGTH), lun=lun)).data
    length = page_length(data, page)
    if len(data) < length:
        raise Failed(
            f"page {page:02X}h: {len(data)} bytes, PAGE LENGTH {length - 4}", "the full page"
        )
    return data[4:length]


async def page_if_listed(nexus: Nexus, page: int) -> bytes | None:
    """Read a VPD page, or return None if page 00h does not list it. Raises Failed."""
    listed = await read_page(nexus, SUPPORTED_PAGES)
    return await read_page(nexus, page) if page in listed else None


async def designators(nexus: Nexus, *, lun: int | None = None) -> list[Designator]:
    """Read page 83h. Raises Failed."""
    return parse_designators(await read_page(nexus, DEVICE_IDENTIFICATION, lun=lun))


def parse_designators(content: bytes) -> list[Designator]:
    """Parse page 83h (SPC-5 clause 7.7.6.1). Raises Failed."""
    found: list[Designator] = []
    offset = 0
    while offset < len(content):
        header = content[offset : offset + 4]
        end = offset + 4 + (header[3] if len(header) == 4 else 0)
        if len(header) < 4 or end > len(content):
            raise Failed(
                f"page 83h: the descriptor at byte {offset} overruns the page",
                "descriptors that fill the page exactly",
            )
        value = content[offset + 4 : end]
        found.append(Designator(header[1] >> 4 & 3, header[1] & 0x0F, header[0] & 0x0F, value))
        offset = end
    return found


def unit_names(found: list[Designator]) -> list[Designator]:
    """Return the valid world wide names of the logical unit."""
    return [d for d in found if d.association == ASSOCIATION_LOGICAL_UNIT and not d.flaw]
