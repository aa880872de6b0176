"""The server's responses meet the conditions of msdsm, Microsoft's module for multipath I/O.

The named functions are in github.com/microsoft/Windows-driver-samples:

- Dsm...: storage/msdsm/src at commit 38ec2b37 (utils.c at 0d985744)
- ClasspPersistentReserve: storage/class/classpnp/src/utils.c at commit 1f2bc14a

The drivers determine the form of each reservation command, and the paths that it takes. The
cluster service determines their sequence, and its source is not public, so the sequences are ours.
"""

import struct

import pytest

from pyiscsi_target.client import cdbs
from tests.conformance.windows_disks import DISK_TYPES, each_disk_type, logical_unit_designators
from tests.conformance.windows_initiator import (
    GOOD,
    HEAD_OF_QUEUE,
    ISID,
    RESERVATION_CONFLICT,
    RETRIED_BY_MSDSM,
    UNIT_ATTENTION,
    WindowsSession,
)
from tests.support.protocol.designators import EUI64, NAA, NAME, T10
from tests.support.servers.live import config_of, serving

REGISTER, RESERVE, RELEASE, CLEAR, PREEMPT, PREEMPT_AND_ABORT, REGISTER_AND_IGNORE = range(7)
READ_KEYS, READ_RESERVATION, REPORT_CAPABILITIES = range(3)
WRITE_EXCLUSIVE_REGISTRANTS_ONLY = 5
RESERVATION_TYPES = (1, 3, 5, 6)  # those that ClasspPersistentReserve accepts
PORTALS = ["127.0.0.1:0", "127.0.0.1:0"]


def reserve_out(action, kind, key, action_key):
    """Return the CDB and the parameter list, which always has 24 bytes."""
    return cdbs.persistent_reserve_out(action, kind, 24), struct.pack(">QQ8x", key, action_key)


class Node:
    """A host with one reservation key, and a session for each path."""

    def __init__(self, live, number, sector_bytes):
        self.live = live
        self.name = f"iqn.1991-05.com.microsoft:node{number}"
        self.key = 0x1000 + number
        self.sector_bytes = sector_bytes
        self.kind = WRITE_EXCLUSIVE_REGISTRANTS_ONLY
        self.paths = []

    async def add_path(self):
        index = len(self.paths)
        peer = await self.live.connect(address=self.live.address(index % len(PORTALS)))
        path = WindowsSession(peer, self.name, ISID[:4] + index.to_bytes(2))
        path.retried_attentions = RETRIED_BY_MSDSM
        await path.log_in()
        self.paths.append(path)
        return path

    async def register(self, action, *, old_key=0, new_key):
        """DsmpPersistentReserveOut needs a registration to succeed on every path.

        ClasspPersistentReserve passes on the caller's type, and uses HEAD OF QUEUE.
        """
        cdb, data = reserve_out(action, self.kind, old_key, new_key)
        for path in reversed(self.paths):
            await path.run(cdb, data=data, attribute=HEAD_OF_QUEUE)

    async def request(self, action, victim_key=0):
        """Try the paths from the last one until one succeeds, as DsmpPersistentReserveOut does.

        It sends PREEMPT AND ABORT on only one path. Return the status of each attempt.
        """
        cdb, data = reserve_out(action, self.kind, self.key, victim_key)
        statuses = []
        for path in reversed(self.paths):
            response = await path.send(cdb, data=data, attribute=HEAD_OF_QUEUE)
            statuses.append(response.status)
            if response.status == GOOD or action == PREEMPT_AND_ABORT:
                break
        return statuses

    async def query(self, action, length_bytes):
        """DsmpPersistentReserveIn uses any one path, so all must return the same data."""
        cdb = cdbs.persistent_reserve_in(action, length_bytes)
        responses = set()
        for path in self.paths:
            responses.add(await path.run(cdb, length_bytes, attribute=HEAD_OF_QUEUE))
        assert len(responses) == 1
        return responses.pop()

    async def read_list(self, action):
        """ClasspPersistentReserve lets a caller read the header alone, to learn the length."""
        header = await self.query(action, 8)
        data = await self.query(action, 8 + int.from_bytes(header[4:]))
        return data[8:]

    async def registered_keys(self):
        data = await self.read_list(READ_KEYS)
        return sorted(key for (key,) in struct.iter_unpack(">Q", data))

    async def reservation(self):
        """Return the holder's key and the type, or None."""
        data = await self.read_list(READ_RESERVATION)
        if not data:
            return None
        return struct.unpack(">Q5xB2x", data)

    async def write_statuses(self):
        """Write on every path, and return the distinct statuses."""
        statuses = set()
        for path in self.paths:
            response = await path.send(cdbs.write_16(0, 1), data=b"w" * self.sector_bytes)
            statuses.add(response.status)
        return statuses

    async def verify_paths(self):
        """DsmPathVerify needs TEST UNIT READY to succeed, whoever holds the reservation."""
        for path in self.paths:
            await path.run(cdbs.test_unit_ready())


def serving_two_portals(directory, disk_type, names=("disk",)):
    disks = {name: disk_type.config(name) for name in names}
    return serving(config_of(directory, server={"portals": PORTALS}, disks=disks), directory)


async def node_with_two_paths(live, number, disk_type):
    node = Node(live, number, disk_type.sector_bytes)
    await node.add_path()
    await node.add_path()
    return node


async def multipath_identity(path, lun):
    """Return the designator by which DsmpParseDeviceID identifies a disk."""
    page = await path.run(cdbs.inquiry(255, 0x83), 255, lun=lun)
    designators = logical_unit_designators(page)
    for preferred in (NAME, NAA, EUI64, T10):
        if preferred in designators:
            return designators[preferred]
    pytest.fail("msdsm would identify the disk by its target")


@pytest.mark.slow
@each_disk_type
async def test_paths_are_grouped_by_disk_and_need_no_alua(tmp_path, disk_type):
    """Unless TPGS is 0, DsmInquire rejects a disk that lacks REPORT TARGET PORT GROUPS."""
    async with serving_two_portals(tmp_path, disk_type, ("data", "logs")) as live:
        node = await node_with_two_paths(live, 1, disk_type)
        for path in node.paths:
            inquiry = await path.run(cdbs.inquiry(96), 96)  # DsmpGetStandardInquiryData
            assert inquiry[0] == 0
            assert inquiry[5] & 0x30 == 0
        first, second = node.paths
        data_identity = await multipath_identity(first, lun=0)
        logs_identity = await multipath_identity(first, lun=1)
        assert data_identity != logs_identity
        assert await multipath_identity(second, lun=0) == data_identity
        assert await multipath_identity(second, lun=1) == logs_identity
        await node.verify_paths()


@pytest.mark.slow(after=1)
@each_disk_type
async def test_preemption_on_one_path_fences_all_paths_of_the_owner(tmp_path, disk_type):
    async with serving_two_portals(tmp_path, disk_type) as live:
        owner = await node_with_two_paths(live, 1, disk_type)
        challenger = await node_with_two_paths(live, 2, disk_type)
        await owner.register(REGISTER_AND_IGNORE, new_key=owner.key)
        assert await owner.request(RESERVE) == [GOOD]
        assert await owner.write_statuses() == {GOOD}

        for action in (PREEMPT, PREEMPT_AND_ABORT):
            assert await challenger.reservation() == (owner.key, owner.kind)
            assert await challenger.write_statuses() == {RESERVATION_CONFLICT}
            attempts = 1 if action == PREEMPT_AND_ABORT else 2
            assert await challenger.request(action, owner.key) == [RESERVATION_CONFLICT] * attempts
            await challenger.register(REGISTER_AND_IGNORE, new_key=challenger.key)
            assert await challenger.request(RESERVE) == [RESERVATION_CONFLICT] * 2
            assert await challenger.request(action, owner.key) == [GOOD]
            assert await challenger.registered_keys() == [challenger.key] * 2
            assert await challenger.write_statuses() == {GOOD}

            # DsmInterpretError passes REGISTRATIONS PREEMPTED up without failing the path.
            for path in owner.paths:
                response = await path.send_once(cdbs.test_unit_ready())
                assert response.sense == (UNIT_ATTENTION, 0x2A, 0x05)
            assert await owner.write_statuses() == {RESERVATION_CONFLICT}
            await owner.verify_paths()
            owner, challenger = challenger, owner

        assert await owner.request(CLEAR) == [GOOD]
        assert await owner.registered_keys() == []
        assert await challenger.write_statuses() == {GOOD}


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("action", [REGISTER_AND_IGNORE, REGISTER])
async def test_reservation_survives_paths_that_are_added_removed_and_lost(tmp_path, action):
    """DsmpRegisterPersistentReservationKeys repeats the registration's service action and type.

    It registers a new path with a reservation key of 0, and unregisters one with the node's key.
    """
    async with serving_two_portals(tmp_path, DISK_TYPES[0]) as live:
        node = await node_with_two_paths(live, 1, DISK_TYPES[0])
        await node.register(action, new_key=node.key)
        assert await node.request(RESERVE) == [GOOD]

        new_path = await node.add_path()
        cdb, data = reserve_out(action, node.kind, 0, node.key)
        await new_path.run(cdb, data=data)
        assert await node.write_statuses() == {GOOD}
        # The new path is tried first, but only the one before it holds the reservation.
        assert await node.request(RESERVE) == [RESERVATION_CONFLICT, GOOD]

        cdb, data = reserve_out(action, node.kind, node.key, 0)
        await new_path.run(cdb, data=data)
        node.paths.remove(new_path)
        assert await node.registered_keys() == [node.key] * 2

        holding_path = node.paths.pop()
        holding_path.peer.reset()
        await live.until(lambda: len(live.app.connections.sessions.by_tsih) == 2)
        assert await node.reservation() == (node.key, node.kind)
        assert await node.write_statuses() == {GOOD}

        await node.register(action, old_key=node.key, new_key=0)
        assert await node.registered_keys() == [node.key]  # that of the lost path


@pytest.mark.slow
async def test_every_reservation_type_of_windows_can_be_reserved_and_released(tmp_path):
    async with serving_two_portals(tmp_path, DISK_TYPES[0]) as live:
        node = await node_with_two_paths(live, 1, DISK_TYPES[0])
        unregistered = await node_with_two_paths(live, 2, DISK_TYPES[0])
        capabilities = await node.query(REPORT_CAPABILITIES, 8)
        await node.register(REGISTER, new_key=node.key)
        for kind in RESERVATION_TYPES:
            assert capabilities[4] & 1 << kind
            node.kind = kind
            assert await node.request(RESERVE) == [GOOD]
            assert await unregistered.reservation() == (node.key, kind)
            await unregistered.verify_paths()
            assert await node.request(RELEASE) == [GOOD]
            assert await node.reservation() is None
