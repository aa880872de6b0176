"""The configured disk settings that affect SCSI commands."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class DiskSettings:
    """The settings of one disk. `space_warning_bytes` is the soft threshold for free space.

    `multi_writer` allows hosts to write concurrently without a reservation. Initiators cannot see
    it, so it is excluded from the comparison that decides whether to notify them of a change.
    """

    block_size: int = 512
    physical_block_size: int = 512
    read_only: bool = False
    write_cache: bool = True
    thin: bool = True
    removable: bool = False
    cdrom: bool = False
    copy_offload: bool = True
    odx: bool = False
    space_warning_bytes: int = 0  # no threshold
    multi_writer: bool = field(default=False, compare=False)
