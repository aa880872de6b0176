"""Peers that form one session with several connections (MC/S)."""

import socket

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import FINAL, IMMEDIATE, Opcode
from pyiscsi_target.iscsi.pdu import LogoutRequest
from tests.support.protocol.pdus import frame
from tests.support.protocol.peer import Peer
from tests.support.servers.live import MIB, config_of
from tests.support.servers.server import TARGET

BLOCK = 512


def config_with(directory, connections=4, **target):
    """Return a config whose RAM disk completes each command as soon as it starts."""
    disks = {"disk": {"path": "ram:", "size": 64 * MIB}}
    if connections is not None:
        target["connections_per_session"] = connections
    return config_of(directory, disks=disks, targets={TARGET: target})


class SessionPeer(Peer):
    """A connection that shares its CmdSNs and task tags with the others of its session."""

    def __init__(self, connection, address):
        self.numbers = {}
        self.cid = 0
        super().__init__(connection, address)

    @property
    def cmd_sn(self):
        return self.numbers["cmd_sn"]

    @cmd_sn.setter
    def cmd_sn(self, cmd_sn):
        self.numbers["cmd_sn"] = cmd_sn

    def next_tag(self):
        self.numbers["tag"] = self.numbers.get("tag", 0) + 1
        return self.numbers["tag"]

    @property
    def has_input(self):
        try:
            return bool(self.socket.recv(1, socket.MSG_PEEK))
        except BlockingIOError:
            return False

    def write(self, lba, letter, blocks=1):
        """Make a write that carries all its data. Return its tag and bytes."""
        data = letter * BLOCK * blocks
        return self.scsi(write_16(lba, blocks), data=data, immediate_bytes=len(data))

    def read(self, lba):
        return self.scsi(read_16(lba, 1), read_bytes=BLOCK)

    async def run(self, request):
        """Send a request, given as its tag and bytes, and return its completion."""
        tag, pdu = request
        await self.send(pdu)
        return await self.finish(tag)

    async def round_trip(self):
        """Return once the target has read everything that was sent on this connection."""
        await self.run(self.nop_out())

    def logout_of(self, cid):
        """Make the request that closes one connection."""
        itt, opcode = self.next_tag(), Opcode.LOGOUT_REQUEST | IMMEDIATE
        return itt, frame(LogoutRequest(opcode, FINAL | 1, itt=itt, cid=cid, cmd_sn=self.cmd_sn))


class Connections(list):
    """The connections of one session, which are closed at the end of a `with` block."""

    def __init__(self, address):
        self.address = address

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for peer in self:
            peer.close()

    async def connect(self, cid, *, address=None, **options):
        """Return a connection that has not logged in."""
        peer = await SessionPeer.connect(address or self.address, **options)
        peer.cid, peer.numbers = cid, self[0].numbers if self else peer.numbers
        self.append(peer)
        return peer

    async def add(self, cid, **options):
        """Open the session, or add a connection to it. Raises LoginRefused."""
        peer = await self.connect(cid, **options)
        await peer.log_in(cid=cid, tsih=self[0].tsih, keys={"MaxConnections": "32"})
        return await peer.ready() if peer is self[0] else peer

    async def open(self, count=2):
        return [await self.add(cid) for cid in range(1, count + 1)]
