"""The commands of a read-only DVD drive whose disc has one session and one data track (MMC-6).

GET EVENT STATUS NOTIFICATION is left out, so initiators poll for a new disc with TEST UNIT READY.
"""

import struct

from ..logical_unit import LogicalUnit
from ..mode_pages import ALL_PAGES
from ..sense import Asc, ScsiError, SenseKey, invalid_cdb_field
from ..task import Result, Task
from .mode import PAGE_CONTROL_CHANGEABLE, PAGE_CONTROL_SAVED

NO_PROFILE, CD_ROM, DVD_ROM = 0x00, 0x08, 0x10
_FRAMES_PER_S = 75  # a frame is one block
_CD_BLOCKS_MAX = 80 * 60 * _FRAMES_PER_S
_PREGAP_FRAMES = 150
_LEAD_OUT = 0xAA  # the track number of the end of the disc
_DATA_TRACK = 0x14  # ADR and CONTROL
_MECHANISM = 0x29  # a tray that can be ejected and locked

_ALL_FEATURES, _CURRENT_FEATURES, _ONE_FEATURE = range(3)  # the RT field
_ALWAYS_CURRENT = 0x03  # Persistent and Current

# Capabilities and Mechanical Status (MMC-3): the drive reads DVD-ROMs, at up to 7,056 kB/s.
_CAPABILITIES_PAGE = 0x2A
_CAPABILITIES = struct.pack(">B3xBxH12x", 0x08, _MECHANISM, 7056)


def _response(task: Task, body: bytes, length_bytes: int = 2) -> Result:
    """Return `body` with a length prefix, truncated to the allocation length of a 10-byte CDB."""
    data = len(body).to_bytes(length_bytes, "big") + body
    return Result(data=data[: int.from_bytes(task.cdb[7:9], "big")])


def get_configuration(lu: LogicalUnit, task: Task) -> Result:
    """GET CONFIGURATION. It works without a disc, because Windows never retries it if it fails."""
    requested, first = task.cdb[1] & 0x03, int.from_bytes(task.cdb[2:4], "big")
    if requested > _ONE_FEATURE:
        raise invalid_cdb_field(1, 1)
    profile = DVD_ROM if lu.block_count > _CD_BLOCKS_MAX else CD_ROM
    if lu.why_not_ready():
        profile = NO_PROFILE
    profiles = b"".join(
        struct.pack(">HBx", number, number == profile) for number in (DVD_ROM, CD_ROM)
    )
    readable = struct.pack(">IH2x", lu.block_size, 16 if profile == DVD_ROM else 1)
    features = (  # code, flags and data
        (0x00, _ALWAYS_CURRENT, profiles),  # Profile List
        (0x01, _ALWAYS_CURRENT, (1).to_bytes(4, "big")),  # Core: a SCSI interface
        (0x03, _ALWAYS_CURRENT, bytes((_MECHANISM, 0, 0, 0))),  # Removable Medium
        (0x10, profile != NO_PROFILE, readable),  # Random Readable
        (0x1E, profile == CD_ROM, bytes(4)),  # CD Read
        (0x1F, profile == DVD_ROM, b""),  # DVD Read
    )
    descriptors = b"".join(
        struct.pack(">HBB", code, flags, len(data)) + data
        for code, flags, data in features
        if (code == first if requested == _ONE_FEATURE else code >= first)
        and (flags or requested != _CURRENT_FEATURES)
    )
    return _response(task, struct.pack(">2xH", profile) + descriptors, 4)


def read_toc(lu: LogicalUnit, task: Task) -> Result:
    """READ TOC/PMA/ATIP in the formats 0 (the tracks) and 1 (the last session's first track)."""
    cdb = task.cdb
    # Older initiators put the format in the control byte.
    toc_format = cdb[2] & 0x0F or cdb[9] >> 6
    if toc_format > 1:
        raise invalid_cdb_field(2, 3)
    tracks = [(1, 0), (_LEAD_OUT, lu.block_count)]
    if toc_format:
        del tracks[1]
    elif cdb[6] == _LEAD_OUT:
        del tracks[0]
    elif cdb[6] > 1:
        raise invalid_cdb_field(6, 7)
    descriptors = (
        bytes((0, _DATA_TRACK, track, 0)) + (_msf(lba) if cdb[1] & 0x02 else lba.to_bytes(4, "big"))
        for track, lba in tracks
    )
    return _response(task, bytes((1, 1)) + b"".join(descriptors))


def _msf(lba: int) -> bytes:
    """Return an LBA as minutes, seconds and frames, capped at the maximum that those can hold."""
    frames = min(lba + _PREGAP_FRAMES, 256 * 60 * _FRAMES_PER_S - 1)
    seconds, frame = divmod(frames, _FRAMES_PER_S)
    return bytes((0, *divmod(seconds, 60), frame))


def read_disc_information(lu: LogicalUnit, task: Task) -> Result:
    """READ DISC INFORMATION: a finalized disc for unrestricted use."""
    return _response(task, bytes((0x0E, 1, 1, 1, 1, 0x20)).ljust(32, b"\0"))


def read_track_information(lu: LogicalUnit, task: Task) -> Result:
    """READ TRACK INFORMATION of the only track, specified by an LBA or a number."""
    address = int.from_bytes(task.cdb[2:6], "big")
    if not (address == 1 if task.cdb[1] & 0x03 else address < lu.block_count):
        raise invalid_cdb_field(2, 7)
    # The track, the session, TRACK MODE (data), DATA MODE and TRACK SIZE
    return _response(task, struct.pack(">BBxBBx16xI8x", 1, 1, 4, 1, lu.block_count))


def mode_sense(lu: LogicalUnit, task: Task) -> Result:
    """MODE SENSE(6) and (10). A drive has one page, and no block descriptor."""
    cdb, page_control = task.cdb, task.cdb[2] >> 6
    if (cdb[2] & ALL_PAGES) not in (_CAPABILITIES_PAGE, ALL_PAGES):
        raise invalid_cdb_field(2, 5)
    if page_control == PAGE_CONTROL_SAVED:
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.SAVING_PARAMETERS_NOT_SUPPORTED)
    body = bytes(len(_CAPABILITIES)) if page_control == PAGE_CONTROL_CHANGEABLE else _CAPABILITIES
    page = bytes((_CAPABILITIES_PAGE, len(body))) + body
    if cdb[0] >> 5:
        return _response(task, bytes(6) + page)
    return Result(data=(bytes((3 + len(page), 0, 0, 0)) + page)[: cdb[4]])
