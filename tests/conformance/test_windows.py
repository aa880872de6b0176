"""The server handles the logins and commands in two recordings of Microsoft's iSCSI initiator.

`windows_initiator.py` names the two captures, and has the facts about their logins. The tables here
have the first command of each kind that a LUN received, in the recorded order. Two commands are of
the same kind if they differ only in their LBA and their numbering.
"""

import random
import struct
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import CommandFlag
from pyiscsi_target.scsi.sense import Asc, SenseKey
from tests.conformance.windows_disks import logical_unit_designators, mode_pages
from tests.conformance.windows_initiator import (
    DISCOVERY_KEYS,
    INITIATOR,
    NORMAL_KEYS,
    WindowsSession,
)
from tests.support.protocol.designators import NAA
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.images import GIB, MIB, sparse_image

READ_10, READ_16 = 0x28, 0x88
DIRECT_ACCESS, CD_DVD = 0x00, 0x05  # peripheral device types
ATTRIBUTE_MASK = 0x07


class Recorded(NamedTuple):
    """A SCSI Command PDU in a capture."""

    frame: int
    lun: int
    flags: int  # F, R, W and the task attribute, which is untagged (0) or SIMPLE (1)
    length_bytes: int  # Expected Data Transfer Length
    cdb_hex: str

    @property
    def cdb(self) -> bytes:
        return bytes.fromhex(self.cdb_hex)

    @property
    def lba(self) -> int:
        """The first block of a READ or a WRITE."""
        if len(self.cdb) == 16:
            return int.from_bytes(self.cdb[2:10])
        return int.from_bytes(self.cdb[2:6])


# fmt: off
# iscsi-scsi-10TB-data-device.zip
DISK_COMMANDS = (
    Recorded(    5, 0, 0xC0,    16, "A0 0000000000 00000010 0000"),           # REPORT LUNS
    Recorded(    7, 0, 0xC0,    32, "A0 0000000000 00000020 0000"),           # REPORT LUNS
    Recorded(    9, 2, 0xC0,    36, "12 00 00 0024 00"),                      # INQUIRY
    Recorded(   11, 2, 0xC0,   255, "12 01 00 00FF 00"),                      # INQUIRY
    Recorded(   13, 2, 0xC0,   255, "12 01 83 00FF 00"),                      # INQUIRY
    Recorded(   15, 2, 0xC0,   255, "12 01 80 00FF 00"),                      # INQUIRY
    Recorded(   17, 5, 0xC0,    36, "12 00 00 0024 00"),                      # INQUIRY
    Recorded(   19, 5, 0xC0,   255, "12 01 00 00FF 00"),                      # INQUIRY
    Recorded(   21, 5, 0xC0,   255, "12 01 83 00FF 00"),                      # INQUIRY
    Recorded(   23, 5, 0xC0,   255, "12 01 80 00FF 00"),                      # INQUIRY
    Recorded(   25, 6, 0xC0,    36, "12 00 00 0024 00"),                      # INQUIRY
    Recorded(   27, 6, 0xC0,   255, "12 01 00 00FF 00"),                      # INQUIRY
    Recorded(   29, 6, 0xC0,   255, "12 01 83 00FF 00"),                      # INQUIRY
    Recorded(   31, 6, 0xC0,   255, "12 01 80 00FF 00"),                      # INQUIRY
    Recorded(   33, 2, 0xC1,     8, "25 00 00000000 00 0000 00"),             # READ CAPACITY(10)
    Recorded(   35, 2, 0xC1,    12, "9E 10 0000000000000000 0000000C 0000"),  # READ CAPACITY(16)
    Recorded(   37, 2, 0xC1,   512, "88 00 0000000000000000 00000001 0000"),  # READ(16)
    Recorded(   47, 2, 0xC1,   192, "1A 00 1C 00 C0 00"),                     # MODE SENSE(6)
    Recorded(   49, 2, 0xC1,   192, "1A 00 3F 00 C0 00"),                     # MODE SENSE(6)
    Recorded(  204, 5, 0xC1,     8, "25 00 00000000 00 0000 00"),             # READ CAPACITY(10)
    Recorded(  206, 5, 0xC1,   512, "28 00 00000000 00 0001 00"),             # READ(10)
    Recorded(  214, 5, 0xC1,   192, "1A 00 1C 00 C0 00"),                     # MODE SENSE(6)
    Recorded(  216, 5, 0xC1,   192, "1A 00 3F 00 C0 00"),                     # MODE SENSE(6)
    Recorded(  236, 5, 0xC1,  4096, "28 00 00000002 00 0008 00"),             # READ(10)
    Recorded(  240, 6, 0xC1,     8, "25 00 00000000 00 0000 00"),             # READ CAPACITY(10)
    Recorded(  242, 6, 0xC1,    12, "9E 10 0000000000000000 0000000C 0000"),  # READ CAPACITY(16)
    Recorded(  244, 6, 0xC1,   512, "88 00 0000000000000000 00000001 0000"),  # READ(16)
    Recorded(  254, 6, 0xC1,   192, "1A 00 1C 00 C0 00"),                     # MODE SENSE(6)
    Recorded(  256, 6, 0xC1,   192, "1A 00 3F 00 C0 00"),                     # MODE SENSE(6)
    Recorded(  408, 2, 0xC1, 16384, "88 00 0000000000040022 00000020 0000"),  # READ(16)
    Recorded(  417, 2, 0xC1,    12, "1A 00 3F 00 0C 00"),                     # MODE SENSE(6)
    Recorded(  421, 2, 0xC1,  4096, "88 00 0000000000040022 00000008 0000"),  # READ(16)
    Recorded(  439, 2, 0xA1,  4096, "8A 08 000000000062003A 00000008 0000"),  # WRITE(16)
    Recorded(25987, 2, 0xC1,  2048, "88 00 0000000082FB0852 00000004 0000"),  # READ(16)
    Recorded(29749, 2, 0x81,     0, "00 00000000 00"),                        # TEST UNIT READY
    Recorded(29751, 5, 0x81,     0, "00 00000000 00"),                        # TEST UNIT READY
    Recorded(29753, 6, 0x81,     0, "00 00000000 00"),                        # TEST UNIT READY
    Recorded(30896, 5, 0xC1, 16384, "28 00 0000003F 00 0020 00"),             # READ(10)
    Recorded(30903, 5, 0xC1,    12, "1A 00 3F 00 0C 00"),                     # MODE SENSE(6)
    Recorded(30925, 5, 0xA1,  4096, "2A 08 000A66AF 00 0008 00"),             # WRITE(10)
    Recorded(31089, 5, 0xC1,  3584, "28 00 000FF079 00 0007 00"),             # READ(10)
    Recorded(31113, 6, 0xC1, 16384, "88 00 0000000000040022 00000020 0000"),  # READ(16)
    Recorded(31118, 6, 0xC1,    12, "1A 00 3F 00 0C 00"),                     # MODE SENSE(6)
    Recorded(31126, 6, 0xC1,  4096, "88 00 0000000000040022 00000008 0000"),  # READ(16)
    Recorded(31144, 6, 0xA1,  4096, "8A 08 0000000000620032 00000008 0000"),  # WRITE(16)
    Recorded(77211, 6, 0xA1,  8192, "8A 08 0000000000620032 00000010 0000"),  # WRITE(16)
    Recorded(77437, 6, 0xA1,   512, "8A 08 000000000064001A 00000001 0000"),  # WRITE(16)
)

# iscsi-scsi-data-cdrom.zip
CD_COMMANDS = (
    Recorded(   13, 0, 0xC0,    16, "A0 0000000000 00000010 0000"),  # REPORT LUNS
    Recorded(   15, 0, 0xC0,    36, "12 00 00 0024 00"),             # INQUIRY
    Recorded(   17, 0, 0xC0,   255, "12 01 00 00FF 00"),             # INQUIRY
    Recorded(   19, 0, 0xC0,     8, "25 00 00000000 00 0000 00"),    # READ CAPACITY(10)
    Recorded(   21, 0, 0xC0,    32, "5A 08 2A000000 00 0020 00"),    # MODE SENSE(10)
    Recorded(   25, 0, 0x80,     0, "00 00000000 00"),               # TEST UNIT READY
    Recorded(   29, 0, 0xC0,    12, "43 00 00000000 00 000C 40"),    # READ TOC
    Recorded(   31, 0, 0xC0,  2048, "28 00 00000010 00 0001 00"),    # READ(10)
    Recorded(   55, 0, 0xC0,   804, "43 02 00000000 00 0324 00"),    # READ TOC
    Recorded(   59, 0, 0x80,     0, "1E 000000 01 00"),              # PREVENT ALLOW MEDIUM REMOVAL
    Recorded(   61, 0, 0x80,     0, "1E 000000 00 00"),              # PREVENT ALLOW MEDIUM REMOVAL
    Recorded(   63, 0, 0xC0,  4096, "28 00 00000000 00 0002 00"),    # READ(10)
    Recorded(   71, 0, 0xC0,   804, "43 00 00000000 00 0324 40"),    # READ TOC
    Recorded( 1086, 0, 0xC0, 32768, "28 00 00005B7E 00 0010 00"),    # READ(10)
    Recorded( 1160, 0, 0xC0, 65536, "28 00 0000A238 00 0020 00"),    # READ(10)
)
# fmt: on

# The disk capture reads block 0 only in its first second, but the capacity until its end.
LAST_READ_OF_BLOCK_0 = 260  # the frame
LAST_READ_CAPACITY = Recorded(77520, 5, 0xC1, 8, "25 00 00000000 00 0000 00")

# The sizes are those in the captures. The disk capture has no LUN 0. A low-space warning would
# arrive at a random moment, and could use up the only retry of a READ CAPACITY.
DISKS = {
    "large": {"path": "large.img", "size": 3 * 1024 * GIB, "space_warning": 0},
    "small": {"path": "small.vhd", "size": GIB},
    "largest": {"path": "largest.vhdx", "size": 10 * 1024 * GIB, "space_warning": 0},
}
LUNS = {2: "large", 5: "small", 6: "largest"}
DISC_BLOCKS = 325_927
DISC_BLOCK_BYTES = 2048
DISC_END_MSF = (72, 27, 52)  # after a pregap of 2 seconds, at 75 blocks a second

RAM_DISKS = {"disk": {"path": "ram:", "size": MIB}}


@dataclass
class Unit:
    """What a logical unit must report and contain."""

    device_type: int
    block_count: int
    block_bytes: int
    blocks: dict[int, bytes] = field(default_factory=dict)  # by LBA

    def lbas(self, command: Recorded) -> range:
        return range(command.lba, command.lba + command.length_bytes // self.block_bytes)

    def content(self, command: Recorded) -> bytes:
        """Return the data of the blocks that a command addresses."""
        return b"".join(self.blocks[lba] for lba in self.lbas(command))

    def randomize(self, command: Recorded) -> bytes:
        """Generate new data for the blocks that a command addresses, and return it."""
        source = random.Random(command.frame)
        for lba in self.lbas(command):
            self.blocks[lba] = source.randbytes(self.block_bytes)
        return self.content(command)


# Login and discovery


def check_negotiation(offer, response):
    """Check that each key has a result that its rule allows (RFC 7143 section 13)."""
    assert response.keys() == offer.keys()
    for key, result in response.items():
        if key == "MaxRecvDataSegmentLength":
            assert 512 <= int(result) < 1 << 24
        elif key == "DefaultTime2Wait":
            assert int(result) >= int(offer[key])
        elif offer[key].isdigit():
            assert int(result) <= int(offer[key]), key
        else:
            assert result == offer[key], key


async def test_recorded_discovery_lists_the_targets_and_the_login_to_one_succeeds(tmp_path):
    other_target = f"{TARGET}-other"
    access = {"initiators": [INITIATOR]}
    config = config_of(tmp_path, disks=RAM_DISKS, targets={TARGET: access, other_target: access})
    async with serving(config, tmp_path) as live:
        discovery = WindowsSession(await live.connect())
        await discovery.log_in(target=None)
        assert discovery.security_keys["AuthMethod"] == "None"
        check_negotiation(DISCOVERY_KEYS, discovery.operational_keys)
        listed = await discovery.send_targets()
        await discovery.log_out()

        session = WindowsSession(await live.connect())
        await session.log_in()
        assert session.security_keys["AuthMethod"] == "None"
        check_negotiation(NORMAL_KEYS, session.operational_keys)
        assert session.operational_keys["MaxConnections"] == "1"
        await session.log_out()

        host, port = live.address()
        address = f"{host}:{port},{session.security_keys['TargetPortalGroupTag']}"
        assert listed == [
            ("TargetName", TARGET),
            ("TargetAddress", address),
            ("TargetName", other_target),
            ("TargetAddress", address),
        ]


# The data that each command must return


def check_report_luns(units, command, data):
    """The list's length is complete even if the list is not, because it sizes the next request."""
    entries = b"".join(struct.pack(">H6x", lun) for lun in units)
    complete = struct.pack(">I4x", len(entries)) + entries
    assert data == complete[: command.length_bytes]


def check_inquiry(units, command, data):
    unit = units[command.lun]
    assert data[0] == unit.device_type
    if command.cdb[1]:
        check_vpd_page(command, data)
        return
    assert len(data) == command.length_bytes
    is_removable = bool(data[1] & 0x80)
    assert is_removable == (unit.device_type == CD_DVD)
    assert data[8:36].decode("ascii").isprintable()


def check_vpd_page(command, data):
    page_code = command.cdb[2]
    assert data[1] == page_code
    assert len(data) == min(4 + int.from_bytes(data[2:4]), command.length_bytes)
    if page_code == 0x00:
        assert {0x00, 0x80, 0x83} <= set(data[4:])
    elif page_code == 0x80:
        assert data[4:].decode("ascii").strip()
    else:
        assert NAA in logical_unit_designators(data)


def check_read_capacity_10(units, command, data):
    unit = units[command.lun]
    last_lba = min(unit.block_count - 1, 0xFFFF_FFFF)
    assert struct.unpack(">II", data) == (last_lba, unit.block_bytes)


def check_read_capacity_16(units, command, data):
    unit = units[command.lun]
    assert struct.unpack(">QI", data) == (unit.block_count - 1, unit.block_bytes)


def check_read(units, command, data):
    assert data == units[command.lun].content(command)


def check_mode_sense_6(units, command, data):
    unit = units[command.lun]
    assert data[2] == 0x10  # DPOFUA, and no write protection
    block_count = min(unit.block_count, 0xFFFF_FFFF)
    assert struct.unpack(">BII", data[3:12]) == (8, block_count, unit.block_bytes)
    if command.length_bytes == 12:
        assert data[0] + 1 > len(data)  # it includes the pages that did not fit
    elif command.cdb[2] == 0x3F:
        assert {0x08, 0x1C} <= mode_pages(data).keys()
    else:
        assert list(mode_pages(data)) == [command.cdb[2]]


def check_drive_capabilities(units, command, data):
    assert int.from_bytes(data[:2]) + 2 == len(data)
    assert data[6:8] == bytes(2)  # no block descriptor
    page = data[8:]
    assert page[0] == 0x2A
    assert page[1] + 2 == len(page)
    assert page[2] & 0x08  # reads DVD-ROMs
    assert page[3] == 0  # writes no media
    assert page[6] & 0x01  # can lock the tray


def check_read_toc(units, command, data):
    assert struct.unpack(">HBB", data[:4]) == (len(data) - 2, 1, 1)
    tracks = list(struct.iter_unpack(">xBBxxBBB", data[4:]))
    data_track = 0x14
    # Windows selects the session format in the control byte, and not in the FORMAT field.
    if command.cdb[9] == 0x40:
        assert tracks == [(data_track, 1, 0, 0, 0)]
    else:
        assert tracks == [(data_track, 1, 0, 2, 0), (data_track, 0xAA, *DISC_END_MSF)]


DATA_CHECKS = {
    0x12: check_inquiry,
    0x1A: check_mode_sense_6,
    0x25: check_read_capacity_10,
    READ_10: check_read,
    0x43: check_read_toc,
    0x5A: check_drive_capabilities,
    READ_16: check_read,
    0x9E: check_read_capacity_16,
    0xA0: check_report_luns,
}


# Commands


async def replay(session, units, commands):
    """Send each command, which must succeed and return the correct data."""
    for command in commands:
        options = {"lun": command.lun, "attribute": command.flags & ATTRIBUTE_MASK}
        if command.flags & CommandFlag.READ:
            data = await session.run(command.cdb, command.length_bytes, **options)
            DATA_CHECKS[command.cdb[0]](units, command, data)
        elif command.flags & CommandFlag.WRITE:
            data = units[command.lun].randomize(command)
            await session.run(command.cdb, data=data, **options)
        else:
            await session.run(command.cdb, **options)


def reads_among(commands):
    return [command for command in commands if command.cdb[0] in (READ_10, READ_16)]


def writes_among(commands):
    return [command for command in commands if command.flags & CommandFlag.WRITE]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("immediate_data", [False, True], ids=["as recorded", "as negotiated"])
async def test_recorded_commands_succeed_on_disks(tmp_path, immediate_data):
    units = {}
    for lun, name in LUNS.items():
        units[lun] = Unit(DIRECT_ACCESS, DISKS[name]["size"] // 512, 512)
    config = config_of(tmp_path, disks=DISKS, targets={TARGET: {"luns": LUNS}})
    async with serving(config, tmp_path) as live:
        other_host = WindowsSession(await live.connect(), f"{INITIATOR}-other")
        await other_host.log_in()
        for command in reads_among(DISK_COMMANDS):
            data = units[command.lun].randomize(command)
            cdb = write_16(command.lba, len(data) // 512)
            await other_host.run(cdb, data=data, lun=command.lun)

        session = WindowsSession(await live.connect())
        await session.log_in()
        session.sends_immediate_data = immediate_data
        await replay(session, units, DISK_COMMANDS)
        await session.log_out()

        for command in writes_among(DISK_COMMANDS):
            cdb = read_16(command.lba, command.length_bytes // 512)
            data = await other_host.run(cdb, command.length_bytes, lun=command.lun)
            assert data == units[command.lun].content(command)


@asynccontextmanager
async def stale_session(directory):
    """Yield a new session of a host that is stale on all disks, and their units."""
    units = {
        lun: Unit(DIRECT_ACCESS, DISKS[name]["size"] // 512, 512) for lun, name in LUNS.items()
    }
    for command in reads_among(DISK_COMMANDS):
        unit = units[command.lun]
        unit.blocks |= dict.fromkeys(unit.lbas(command), bytes(512))
    config = config_of(directory, disks=DISKS, targets={TARGET: {"luns": LUNS}})
    async with serving(config, directory) as live:
        live.make_stale(INITIATOR)
        session = WindowsSession(await live.connect())
        await session.log_in()
        yield session, units


async def test_recorded_boot_of_a_stale_host_gets_no_error(tmp_path):
    async with stale_session(tmp_path) as (session, units):
        await replay(session, units, DISK_COMMANDS)


@pytest.mark.slow
async def test_recorded_commands_after_the_boot_leave_a_host_stale(tmp_path):
    """The writes come last, because nothing ends the staleness after a refused write."""
    later = [command for command in DISK_COMMANDS if command.frame > LAST_READ_OF_BLOCK_0]
    writes = writes_among(later)
    async with stale_session(tmp_path) as (session, units):
        others = [command for command in (*later, LAST_READ_CAPACITY) if command not in writes]
        await replay(session, units, others)
        for command in writes:
            data = bytes(command.length_bytes)
            response = await session.send(command.cdb, data=data, lun=command.lun)
            assert response.sense == (SenseKey.DATA_PROTECT, *Asc.WRITE_PROTECTED.value)


async def test_recorded_commands_succeed_on_a_dvd_drive(tmp_path):
    drive = Unit(CD_DVD, DISC_BLOCKS, DISC_BLOCK_BYTES)
    disc = sparse_image(tmp_path / "disc.iso", DISC_BLOCKS * DISC_BLOCK_BYTES)
    with disc.open("r+b") as file:
        for command in reads_among(CD_COMMANDS):
            file.seek(command.lba * DISC_BLOCK_BYTES)
            file.write(drive.randomize(command))
    config = config_of(tmp_path, disks={"dvd": {"path": disc.name, "cdrom": True}})
    async with serving(config, tmp_path) as live:
        session = WindowsSession(await live.connect())
        await session.log_in()
        await replay(session, {0: drive}, CD_COMMANDS)
        await session.log_out()
