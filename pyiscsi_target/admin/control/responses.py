"""The responses of the requests that overwrite or close a disk, for both ends of the socket."""

from typing import TypedDict


class RescuedFile(TypedDict):
    """A lost file that was put back, or in a dry run, will be."""

    disk: str
    path: str
    copied: bool  # otherwise it was renamed
    still_open: bool  # the disk still reads the original of the copy
    moved_to: str | None  # where it was found
    set_aside: str | None  # the new name of another file that was at its path


class RescueResponse(TypedDict):
    """The response to `rescue`."""

    files: list[RescuedFile]
    errors: dict[str, str]  # by disk
    not_ready: list[str]  # these disks have no open files
