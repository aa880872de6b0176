"""The identity of a logical unit: vendor, product, serial number and WWNs.

Initiators recognize a disk by its identity, so it must never change. It is derived from a random
64-bit seed that is stored under the disk's name, so the image file can be moved, resized or
converted.

The WWNs are locally administered, because global ones contain an IEEE company identifier. NAA 3h
(SPC-5 clause 7.7.6.6) provides 60 bits for local use. In the EUI-64, the U/L bit is set and the I/G
bit is clear.
"""

import re
from dataclasses import dataclass

VENDOR_LENGTH = 8
PRODUCT_LENGTH = 16
REVISION_LENGTH = 4
# The T10 designator holds vendor, product and serial in at most 255 bytes; initiators keep less.
SERIAL_MAXIMUM_LENGTH = 64

DEFAULT_VENDOR = "PYISCSI"
DEFAULT_PRODUCT = "Virtual Disk"
DEFAULT_REVISION = "0001"

SEED_BITS = 64
_NAA_LOCALLY_ASSIGNED = 0x3
_NAA_LENGTHS = {0x2: 8, 0x3: 8, 0x5: 8, 0x6: 16}  # in bytes, by type (SPC-5 clause 7.7.6.6)
_NAA = re.compile(r"\s*(?:(?:wwn-)?0x|naa\.)?([0-9a-f]+)\s*", re.ASCII | re.IGNORECASE)
_LOCALLY_ADMINISTERED = 0x02 << 56
_GROUP = 0x01 << 56


def check_ascii(name: str, text: str, maximum_length: int) -> None:
    """Raise ValueError unless `text` fits an ASCII data field, 20h to 7Eh (SPC-5 clause 4)."""
    if len(text) > maximum_length:
        raise ValueError(f"{name} has {len(text)} characters, the maximum is {maximum_length}")
    if not (text.isascii() and text.isprintable()):
        raise ValueError(f"{name} may contain only printable ASCII characters")


def seed_of_new_disk(random: int) -> int:
    """Return a seed whose NAA designator and EUI-64 are the same eight bytes.

    They should match, because udev names a path after one of them and its multipath device after
    the other. The first byte is 32h, 36h, 3Ah or 3Eh. Disks created by older versions keep their
    existing seeds.
    """
    return random & ~(0xF3 << 56) | _NAA_LOCALLY_ASSIGNED << 60 | _LOCALLY_ADMINISTERED


def naa_from_seed(seed: int) -> bytes:
    """An NAA locally assigned designator, eight bytes (SPC-5 clause 7.7.6.6)."""
    return (_NAA_LOCALLY_ASSIGNED << 60 | seed & ((1 << 60) - 1)).to_bytes(8, "big")


def parse_naa(text: str) -> bytes:
    """Parse an NAA designator such as `naa.6001...`, `wwn-0x6001...`, `6001...` or `36001...`.

    Raises ValueError.
    """
    written = _NAA.fullmatch(text)
    if written is None:
        raise ValueError("is not a hexadecimal number; write it like 'naa.6001405f2a3b4c5d...'")
    digits = written[1]
    if len(digits) in (17, 33):  # multipath and scsi_id put the designator type first
        digits = digits.removeprefix("3")
    kind = int(digits[0], 16)
    expected = _NAA_LENGTHS.get(kind)
    if expected is None:
        raise ValueError(f"has the unknown type {kind:X}; NAA names begin with 2, 3, 5 or 6")
    if len(digits) != 2 * expected:
        raise ValueError(
            f"has {len(digits)} digits; names that begin with {kind} have {2 * expected}"
        )
    return bytes.fromhex(digits)


def eui64_from_seed(seed: int) -> bytes:
    """A locally administered EUI-64, eight bytes (SPC-5, EUI-64 designator format)."""
    return ((seed | _LOCALLY_ADMINISTERED) & ~_GROUP).to_bytes(8, "big")


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity that INQUIRY and the vital product data pages show.

    `vendor`, `product`, `revision` and `serial` are without padding. `naa` has 8 or 16 bytes,
    `eui64` 8 or none. Raises ValueError if a field does not fit its page.
    """

    vendor: str
    product: str
    revision: str
    serial: str
    naa: bytes
    eui64: bytes
    t10_id: str | None = None  # replaces the designator built from vendor, product and serial

    def __post_init__(self) -> None:
        check_ascii("vendor", self.vendor, VENDOR_LENGTH)
        check_ascii("product", self.product, PRODUCT_LENGTH)
        check_ascii("revision", self.revision, REVISION_LENGTH)
        check_ascii("serial", self.serial, SERIAL_MAXIMUM_LENGTH)
        if not self.serial.strip():
            raise ValueError("serial is empty")
        if len(self.naa) not in (0, 8, 16) or len(self.eui64) not in (0, 8):
            raise ValueError("naa must have 0, 8 or 16 bytes, and eui64 0 or 8")

    @classmethod
    def from_seed(
        cls,
        seed: int,
        *,
        vendor: str = DEFAULT_VENDOR,
        product: str = DEFAULT_PRODUCT,
        revision: str = DEFAULT_REVISION,
        serial: str | None = None,
        naa: bytes | None = None,
        eui64: bytes | None = None,
        t10_id: str | None = None,
    ) -> Identity:
        """Derive an identity from a random 64-bit `seed`.

        `naa`, `eui64` and `t10_id` are designators that the disk had on another target. If any is
        given, no NAA or EUI-64 is generated, because initiators might prefer the generated one.
        """
        if not 0 <= seed < (1 << SEED_BITS):
            raise ValueError(f"the seed may have at most {SEED_BITS} bits")
        if naa in (None, naa_from_seed(seed)) and eui64 is None and t10_id is None:
            naa, eui64 = naa_from_seed(seed), eui64_from_seed(seed)
        return cls(
            vendor,
            product,
            revision,
            serial or f"{seed:016X}",
            naa or b"",
            eui64 or b"",
            t10_id,
        )

    @property
    def vendor_field(self) -> bytes:
        """T10 VENDOR IDENTIFICATION: left-aligned, padded with spaces."""
        return self.vendor.ljust(VENDOR_LENGTH).encode("ascii")

    @property
    def product_field(self) -> bytes:
        """PRODUCT IDENTIFICATION: left-aligned, padded with spaces."""
        return self.product.ljust(PRODUCT_LENGTH).encode("ascii")

    @property
    def revision_field(self) -> bytes:
        """PRODUCT REVISION LEVEL: left-aligned, padded with spaces."""
        return self.revision.ljust(REVISION_LENGTH).encode("ascii")

    @property
    def serial_field(self) -> bytes:
        """PRODUCT SERIAL NUMBER (SPC-5, Unit Serial Number VPD page)."""
        return self.serial.encode("ascii")

    @property
    def logical_unit_name(self) -> str:
        """The preferred designator as text: `naa.`, `eui.` or `t10.`, followed by its value."""
        if not self.naa:
            return f"eui.{self.eui64.hex().upper()}" if self.eui64 else f"t10.{self.t10_id}"
        return f"naa.{self.naa.hex().upper()}"


ANONYMOUS = Identity.from_seed(0)
"""The identity in the INQUIRY data of absent and well-known logical units."""
