"""The target's engine: events, closing a connection, and fragmented input."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.chap import Credentials
from pyiscsi_target.iscsi.constants import (
    FINAL,
    IMMEDIATE,
    RESERVED_TAG,
    TRANSIT,
    AhsType,
    CommandFlag,
    LoginStatus,
    Opcode,
    RejectReason,
    TaskManagement,
)
from pyiscsi_target.iscsi.framing import BufferPool
from pyiscsi_target.iscsi.pdu import (
    LoginRequest,
    LogoutRequest,
    NopOut,
    ReadyToTransfer,
    Reject,
    ScsiCommand,
    SnackRequest,
    TextRequest,
)
from pyiscsi_target.iscsi.target.data_out import Command
from pyiscsi_target.iscsi.target.events import (
    ConnectionFailed,
    LoginFailed,
    SessionRequested,
    TransferRequested,
)
from pyiscsi_target.iscsi.text import ProtocolError, encode_pairs
from tests.support.protocol.engine import (
    BLOCK_LENGTH,
    CHECK_CONDITION,
    ISID,
    TEST_UNIT_READY,
    Disk,
    EnginePeer,
    Policy,
    Target,
    bytes_from,
    names,
    read_10,
    write_10,
)
from tests.support.protocol.pdus import (
    Answer,
    data_out,
    decode_stream,
    frame,
    immediate,
    manage,
    read_command,
    write_command,
)

FINISH = TRANSIT | 0x07
DIGESTS = [("HeaderDigest", "CRC32C"), ("DataDigest", "CRC32C")]
SMALL = [
    ("MaxRecvDataSegmentLength", "1024"),
    ("MaxBurstLength", "2048"),
    ("FirstBurstLength", "1024"),
    ("InitialR2T", "No"),
    ("MaxOutstandingR2T", "2"),
]


def logged_in(*keys, target=None):
    peer = EnginePeer(target)
    peer.log_in(*keys)
    return peer


def pattern(length, seed=0):
    return bytes((seed + number * 7) % 251 for number in range(length))


class TestEvents:
    def test_successful_login_emits_session_requested(self):
        peer = logged_in()
        (event,) = peer.target.events
        assert isinstance(event, SessionRequested)
        assert event.login_result is peer.target.connection.login_result

    def test_unknown_target_emits_login_failed(self):
        peer = EnginePeer()
        peer.login(names("iqn.unknown"))
        (event,) = peer.target.events
        assert isinstance(event, LoginFailed)
        assert event.error.status == LoginStatus.NOT_FOUND
        assert event.initiator_name == names()[0][1]

    def test_session_error_fails_the_login(self):
        peer = EnginePeer()
        peer.target.session_error = ProtocolError("full", status=LoginStatus.OUT_OF_RESOURCES)
        response, _ = peer.login(names())
        assert response.status == LoginStatus.OUT_OF_RESOURCES
        assert isinstance(peer.target.events[-1], LoginFailed)

    def test_scsi_command_emits_a_command_event(self):
        peer = logged_in()
        pdu = read_command(5, read_10(1, 1), 512, lun=0x0002000000000000)
        pdu.flags |= 2
        peer.request(pdu)
        event = peer.target.events[-1]
        assert isinstance(event, Command)
        assert (event.itt, event.lun, event.attribute) == (5, 0x0002000000000000, 2)
        assert (event.expected_length, event.cdb) == (512, read_10(1, 1).ljust(16, b"\0"))
        assert event.flags & CommandFlag.READ
        assert event.data == []

    def test_transfer_requested_comes_before_its_command(self):
        peer = logged_in(("InitialR2T", "Yes"))
        ((r2t, _),) = peer.request(write_command(5, write_10(0, 1), 512))
        requested = peer.target.events[-1]
        assert isinstance(requested, TransferRequested)
        peer.send(data_out(5, 0, ttt=r2t.ttt), pattern(512))
        event = peer.target.events[-1]
        assert event is requested.command
        assert b"".join(requested.command.data) == pattern(512)

    def test_protocol_error_emits_connection_failed(self):
        peer = logged_in()
        peer.request(NopOut(itt=RESERVED_TAG))
        event = peer.target.events[-1]
        assert isinstance(event, ConnectionFailed)
        assert peer.closed


def feed_after_close(peer, data):
    """Send `data` on a closed connection, and return the responses."""
    peer.target.closed = False
    count = len(peer.target.events)
    responses = peer.target.feed(data)
    assert peer.target.events[count:] == []
    return responses


AFTER_CLOSE = {
    "login": frame(LoginRequest(flags=FINISH, isid=ISID), encode_pairs(names())),
    "ping": frame(immediate(NopOut(itt=3))),
    "read": frame(immediate(read_command(3, read_10(0, 1), 512))),
    "long": frame(NopOut(), bytes(1 << 20)),
}


class TestEnd:
    @pytest.mark.parametrize("after", AFTER_CLOSE.values(), ids=AFTER_CLOSE.keys())
    @pytest.mark.parametrize("how", ["login rejected", "logout", "error", "oversize", "no login"])
    def test_input_after_close_is_ignored(self, how, after):
        peer = EnginePeer()
        if how == "login rejected":
            peer.login(names("iqn.unknown"))
        elif how == "no login":
            peer.send(NopOut(itt=1))
        else:
            peer.log_in()
        if how == "logout":
            peer.request(LogoutRequest(flags=FINAL, itt=1))
        elif how == "error":
            peer.request(NopOut(itt=RESERVED_TAG))
        elif how == "oversize":
            peer.send_bytes(NopOut(lengths=0xFFFFFF).pack())
        assert peer.closed
        assert feed_after_close(peer, after) == b""
        assert feed_after_close(peer, after * 3) == b""

    def test_waiting_requests_get_no_response_after_the_logout(self):
        peer = logged_in()
        assert peer.send(NopOut(itt=2, cmd_sn=2)) == []
        ((response, _),) = peer.send(LogoutRequest(flags=FINAL, itt=1, cmd_sn=1))
        assert response.opcode == Opcode.LOGOUT_RESPONSE


class TestSinglePdus:
    """Single PDUs and their responses."""

    @pytest.mark.parametrize("data", [b"", pattern(512)])
    def test_bidirectional_command_is_rejected(self, data):
        peer = logged_in()
        pdu = write_command(1, b"\x53", 512)
        pdu.flags |= 0x40
        ahs = b"\x00\x05" + bytes([AhsType.BIDIRECTIONAL_READ_LENGTH, 0]) + bytes(4)
        ((response, sense),) = peer.request(pdu, data, ahs)
        assert response.status == CHECK_CONDITION
        assert sense[4] == 0x05

    @pytest.mark.parametrize(
        ("pdu", "reason"),
        [
            (SnackRequest(flags=FINAL), RejectReason.COMMAND_NOT_SUPPORTED),
            (ReadyToTransfer(), RejectReason.COMMAND_NOT_SUPPORTED),
            (TextRequest(itt=1, ttt=5, cmd_sn=1), RejectReason.INVALID_PDU_FIELD),
        ],
    )
    def test_a_reject_has_the_rejected_header(self, pdu, reason):
        peer = logged_in()
        ((reject, header),) = peer.send(pdu)
        assert isinstance(reject, Reject)
        assert (reject.reason, header) == (reason, pdu.pack())
        assert not peer.closed

    def test_no_secret_is_in_events_or_representations(self):
        credentials = Credentials("host", b"a secret of some length")
        target = Target(Policy(credentials=credentials))
        peer = EnginePeer(target)
        peer.login([*names(), ("AuthMethod", "CHAP")], flags=0)
        peer.login([("CHAP_A", "7")], flags=0)
        peer.login([("CHAP_N", "host"), ("CHAP_R", "0x00")], flags=0)
        shown = repr(target.events) + repr(target.connection) + str(target.events[-1])
        assert isinstance(target.events[-1], LoginFailed)
        assert "a secret" not in shown
        assert credentials.secret.hex() not in shown


class FragmentingPeer(EnginePeer):
    """A peer whose bytes arrive in fragments, split at `edges`."""

    def __init__(self, edges, target=None):
        super().__init__(target)
        self.edges = edges

    def send_bytes(self, data):
        responses = b""
        cuts = sorted({edge % (len(data) or 1) for edge in self.edges} - {0})
        for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
            responses += self.target.feed(data[start:end])
        return decode_stream(responses, **self.digests)


def sent_together(peer, *sent):
    """Number the PDUs, send them together, and return the responses."""
    stream = b""
    for pdu, data in sent:
        if hasattr(pdu, "cmd_sn"):
            pdu.cmd_sn = peer.cmd_sn
            peer.cmd_sn += 0 if pdu.opcode & IMMEDIATE else 1
        stream += bytes_from(peer, pdu, data)
    return peer.send_bytes(stream)


def session(peer, keys):
    """Run a session with every kind of request. Return the responses without sequence numbers."""
    received: list[Answer] = []
    data = pattern(6144)
    received.append((peer.log_in(*SMALL, *keys), b""))
    responses = sent_together(
        peer,
        (write_command(1, write_10(4, 12), 6144, final=False), data[:512]),
        (data_out(1, 512), data[512:1024]),
        (immediate(NopOut(itt=2)), b"are you there?"),
        (write_command(3, write_10(20, 1), 512), data[:512]),
        (read_command(4, read_10(20, 5), 2560), b""),
        (ScsiCommand(itt=5, cdb=TEST_UNIT_READY.ljust(16, b"\0")), b""),
        (read_command(6, b"\xee", 0), b""),
    )
    received += responses
    waiting = [pdu for pdu, _ in responses if isinstance(pdu, ReadyToTransfer)]
    while waiting:
        r2t = waiting.pop(0)
        end = r2t.buffer_offset + r2t.desired_length
        start, middle = r2t.buffer_offset, r2t.buffer_offset + r2t.desired_length // 2
        responses = sent_together(
            peer,
            (data_out(1, start, 0, r2t.ttt, final=False), data[start:middle]),
            (data_out(1, middle, 1, r2t.ttt), data[middle:end]),
        )
        received += responses
        waiting += [pdu for pdu, _ in responses if isinstance(pdu, ReadyToTransfer)]
    received += sent_together(
        peer,
        (read_command(7, read_10(4, 12), 6144), b""),
        (TextRequest(itt=8), encode_pairs([("SendTargets", "")])),
        (immediate(manage(TaskManagement.ABORT_TASK, 9, referenced_task_tag=1)), b""),
        (SnackRequest(), b""),
        (LogoutRequest(flags=FINAL, itt=10), b""),
    )
    for pdu, _ in received:
        pdu.stat_sn = pdu.exp_cmd_sn = pdu.max_cmd_sn = 0
    return sorted(received, key=lambda each: (each[0].itt, each[0].opcode, _order(each[0])))


def _order(pdu):
    return getattr(pdu, "r2t_sn", 0), getattr(pdu, "data_sn", 0)


class TestDelivery:
    @pytest.mark.slow(after=1)
    @pytest.mark.parametrize("keys", [[], DIGESTS])
    @pytest.mark.parametrize("step", [1, 3, 47, 48, 49, 500])
    def test_small_fragments_give_the_same_responses(self, keys, step):
        whole, cut = EnginePeer(), FragmentingPeer([*range(0, 20000, step)])
        assert session(cut, keys) == session(whole, keys)
        assert cut.target.disk.content == whole.target.disk.content
        assert cut.closed
        assert len(cut.target.connection.framer.memory) == 0

    @pytest.mark.slow
    @given(st.lists(st.integers(0, 20000), max_size=12), st.booleans())
    def test_arbitrary_fragments_give_the_same_responses(self, edges, digests):
        keys = DIGESTS if digests else []
        whole, cut = EnginePeer(), FragmentingPeer(edges)
        assert session(cut, keys) == session(whole, keys)
        assert cut.target.disk.content == whole.target.disk.content

    def test_reference_session_writes_its_data_and_gets_every_response_type(self):
        peer = EnginePeer()
        received = session(peer, [])
        assert peer.target.disk.content[4 * 512 : 16 * 512] == pattern(6144)
        assert {pdu.opcode for pdu, _ in received} == {
            Opcode.LOGIN_RESPONSE,
            Opcode.SCSI_RESPONSE,
            Opcode.DATA_IN,
            Opcode.NOP_IN,
            Opcode.R2T,
            Opcode.TEXT_RESPONSE,
            Opcode.TASK_MANAGEMENT_RESPONSE,
            Opcode.REJECT,
            Opcode.LOGOUT_RESPONSE,
        }

    @pytest.mark.parametrize("length", [1, 47, 48, 60, 559])
    def test_the_beginning_of_the_next_pdu_is_kept(self, length):
        peer = logged_in()
        first = frame(read_command(1, read_10(0, 1), 512, cmd_sn=1))
        second = frame(write_command(2, write_10(0, 1), 512, cmd_sn=2), pattern(512))
        responses = peer.send_bytes(first + second[:length])
        assert [pdu.itt for pdu, _ in responses] == [1]
        responses = peer.send_bytes(second[length:])
        assert [pdu.itt for pdu, _ in responses] == [2]
        assert peer.target.disk.content[:512] == pattern(512)


class TestTwoInitiators:
    @staticmethod
    def both():
        """Two connections that share a disk and the receive buffers."""
        disk, pool = Disk(), BufferPool(512 * 1024, keep=1)
        peers = EnginePeer(Target(disk=disk)), EnginePeer(Target(disk=disk))
        for peer in peers:
            peer.target.connection.framer._pool = pool
            peer.log_in()
        return peers

    @pytest.mark.parametrize("step", [1, 48, 300])
    def test_interleaved_pdus_stay_separate(self, step):
        """Both connections have incomplete PDUs and share a buffer pool."""
        peers = self.both()
        blocks = 8
        streams = []
        for number, _ in enumerate(peers):
            data = pattern(blocks * BLOCK_LENGTH, number)
            write = write_command(1, write_10(number * blocks, blocks), len(data), cmd_sn=1)
            streams.append(frame(write, data))
        received = [b"", b""]
        for start in range(0, len(streams[0]), step):
            for number, peer in enumerate(peers):
                received[number] += peer.target.feed(streams[number][start : start + step])
        for number, responses in enumerate(received):
            ((response, _),) = decode_stream(responses)
            assert (response.status, response.itt) == (0, 1)
            start = number * blocks * BLOCK_LENGTH
            content = peers[0].target.disk.content[start : start + blocks * BLOCK_LENGTH]
            assert content == pattern(blocks * BLOCK_LENGTH, number)

    def test_error_on_one_connection_does_not_affect_the_other(self):
        one, other = self.both()
        write = frame(write_command(1, write_10(0, 8), 4096), pattern(4096))
        one.send_bytes(write[:2000])
        one.send_bytes(write[2000:] + NopOut(lengths=0xFFFFFF).pack())
        assert one.closed
        ((data_in, _),) = other.request(read_command(1, read_10(0, 1), 512))
        assert data_in.status == 0


class TestHeldCommands:
    def test_the_data_of_a_deferred_write_is_kept(self):
        """The receive buffer is reused while the write is deferred."""
        peer = logged_in()
        peer.target.held = True
        peer.send_bytes(
            frame(write_command(1, write_10(0, 1), 512, final=True, cmd_sn=2), pattern(512))
        )
        peer.target.held = False
        peer.send(NopOut(itt=5, cmd_sn=1), bytes(4096))
        assert peer.target.disk.content[:512] == pattern(512)

    def test_commands_can_complete_in_any_order(self):
        peer = logged_in()
        peer.target.held = True
        for itt in (1, 2, 3):
            assert peer.request(read_command(itt, read_10(itt, 1), 512)) == []
        held = {command.itt: command for command in peer.target.commands}
        responses = [decode_stream(peer.target.answer(held[itt]))[0][0] for itt in (3, 1, 2)]
        assert [answer.itt for answer in responses] == [3, 1, 2]
        stat_sns = [answer.stat_sn for answer in responses]
        assert stat_sns == [*range(stat_sns[0], stat_sns[0] + 3)]
