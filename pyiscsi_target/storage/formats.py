"""The names of the image formats, which configs can import without the formats' code."""

from enum import Enum
from pathlib import Path

VHD_DYNAMIC_MAX_BYTES = 2040 << 30  # the most that Hyper-V and QEMU accept


class ImageFormat(Enum):
    """The format of an image file. The value is the usual suffix."""

    RAW = ".img"
    VHD = ".vhd"
    VHDX = ".vhdx"


FORMATS = {image_format.name.lower(): image_format for image_format in ImageFormat}
_BY_SUFFIX = {
    **{image_format.value: image_format for image_format in ImageFormat},
    ".avhd": ImageFormat.VHD,  # Hyper-V's checkpoints
    ".avhdx": ImageFormat.VHDX,
}


def format_of(path: Path) -> ImageFormat:
    """Return the format indicated by the file extension, regardless of the content."""
    return _BY_SUFFIX.get(path.suffix.lower(), ImageFormat.RAW)
