"""Hostile input to the target's engine: no exceptions, valid responses, bounded memory."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.command_window import serial_distance
from pyiscsi_target.iscsi.constants import IMMEDIATE, RESERVED_TAG, Opcode, RejectReason
from pyiscsi_target.iscsi.pdu import BY_OPCODE, NopOut, Reject, ScsiResponse
from tests.support.protocol.engine import (
    BLOCK_LENGTH,
    DISCOVERY_NAMES,
    EnginePeer,
    Policy,
    Target,
    bytes_from,
    names,
    read_10,
    write_10,
)
from tests.support.protocol.pdus import (
    any_pdu,
    decode_stream,
    frame,
    immediate,
    pdus_of,
    write_command,
)

DEPTH = 8
NUMBERED = {
    Opcode.SCSI_RESPONSE,
    Opcode.TASK_MANAGEMENT_RESPONSE,
    Opcode.TEXT_RESPONSE,
    Opcode.LOGOUT_RESPONSE,
    Opcode.REJECT,
}
CDBS = [bytes(16), read_10(0, 1), read_10(0, 100), write_10(0, 1), write_10(0, 300), b"\xff" * 16]


class WatchedPeer(EnginePeer):
    """A peer that validates each response."""

    def __init__(self):
        super().__init__(Target(Policy(queue_depth=DEPTH)))

    def send_bytes(self, data):
        was_closed = self.closed
        responses = super().send_bytes(data)
        assert not (was_closed and responses)
        for pdu, _ in responses:
            self._check(pdu)
        self._check_bounds()
        return responses

    def _check(self, pdu):
        if pdu.opcode in NUMBERED:
            assert pdu.stat_sn == self.exp_stat_sn
        if pdu.opcode in NUMBERED or (
            pdu.stat_sn == self.exp_stat_sn
            and (
                (pdu.opcode == Opcode.NOP_IN and pdu.itt != RESERVED_TAG)
                or (pdu.opcode == Opcode.DATA_IN and pdu.flags & 1)
            )
        ):
            self.exp_stat_sn = (self.exp_stat_sn + 1) % (1 << 32)
        if pdu.opcode != Opcode.LOGIN_RESPONSE:
            depth = self.target.connection.login_result.options.queue_depth
            assert serial_distance(pdu.max_cmd_sn + 1, pdu.exp_cmd_sn) <= depth

    def _check_bounds(self):
        connection = self.target.connection
        assert len(connection._writer.window.early) < DEPTH
        assert len(connection.framer.memory) <= 1 << 20


PHASES = pytest.mark.parametrize("phase", ["nothing", "login", "discovery", "full feature"])


def prepared(phase):
    peer = WatchedPeer()
    if phase == "full feature":
        peer.log_in()
    elif phase == "login":
        peer.login(names(), flags=0)
    elif phase == "discovery":
        response, _ = peer.login(DISCOVERY_NAMES)
        peer.exp_stat_sn = response.stat_sn + 1
    return peer


@pytest.mark.slow(after=1)
@PHASES
@given(data=st.binary(max_size=400), chunk=st.integers(1, 400))
def test_random_bytes_get_only_well_formed_responses(phase, data, chunk):
    peer = prepared(phase)
    decode_stream(peer.target.feed(data, chunk))
    if phase == "nothing" and len(data) >= 48 and data[0] & 0x3F != Opcode.LOGIN_REQUEST:
        assert peer.closed


@pytest.mark.slow
@PHASES
@given(sent=st.lists(st.tuples(any_pdu(), st.binary(max_size=40)), max_size=8))
def test_random_pdus_get_only_well_formed_responses(phase, sent):
    """RFC 7143 11.2: Reserved fields are sent as zero and ignored on receipt."""
    peer = prepared(phase)
    for pdu, data in sent:
        for answer, _ in peer.send(pdu, data):
            assert phase != "nothing" or answer.opcode == Opcode.LOGIN_RESPONSE


@st.composite
def plausible_pdus(draw):
    """Requests with few different tags, numbers and offsets, so that they affect each other."""
    cls = draw(
        st.sampled_from([cls for opcode, cls in BY_OPCODE.items() if opcode < Opcode.NOP_IN])
    )
    pdu: Any = draw(pdus_of(cls))
    pdu.opcode = cls.OPCODE | draw(st.sampled_from([0, 0, IMMEDIATE]))
    pdu.flags = draw(st.sampled_from([0x80, 0xC1, 0xA1, 0x21, 0x81, 0x85, 0x00, 0xE1, 0x40]))
    pdu.itt = draw(st.integers(1, 4) | st.just(RESERVED_TAG))
    for name, values in {
        "ttt": st.integers(0, 4) | st.just(RESERVED_TAG),
        "referenced_task_tag": st.integers(1, 4),
        "cmd_sn": st.integers(1, 12),
        "ref_cmd_sn": st.integers(1, 12),
        "data_sn": st.integers(0, 2),
        "buffer_offset": st.sampled_from([0, 0, 512, 1024]),
        "expected_data_transfer_length": st.sampled_from([0, 512, 1024, 100 * 512, 300 * 512]),
        "cdb": st.sampled_from(CDBS).map(lambda cdb: cdb.ljust(16, b"\0")),
    }.items():
        if hasattr(pdu, name):
            setattr(pdu, name, draw(values))
    data = draw(st.sampled_from([b"", b"", bytes(512), bytes(1024), b"SendTargets=All\0", b"x=y"]))
    return pdu, data


@pytest.mark.slow
@given(
    rounds=st.lists(st.lists(plausible_pdus(), min_size=1, max_size=4), max_size=10),
    held=st.booleans(),
    digests=st.booleans(),
)
def test_random_sessions_keep_valid_numbering_and_bounded_memory(rounds, held, digests):
    """Several PDUs arrive per round, and some commands complete later."""
    peer = WatchedPeer()
    peer.log_in(*[(name, "CRC32C") for name in ("HeaderDigest", "DataDigest") if digests])
    peer.target.held = held
    for sent in rounds:
        peer.send_bytes(b"".join(bytes_from(peer, pdu, data) for pdu, data in sent))
        if peer.closed:
            return
        for command in peer.target.commands[:2]:
            peer.target.commands.remove(command)
            peer.target.connection.respond(command, **peer.target.disk.execute(command))
        peer.send_bytes(b"")


class TestBounds:
    def test_the_number_of_immediate_commands_is_limited(self):
        """The command window does not limit them (section 4.2.2.1), so they are rejected."""
        peer = EnginePeer()
        peer.log_in(("InitialR2T", "Yes"))
        rejected = []
        for itt in range(2000):
            write = write_command(itt, write_10(0, 2), 2 * BLOCK_LENGTH, cmd_sn=1)
            rejected += [
                pdu for pdu, _ in peer.send(immediate(write), bytes(512)) if isinstance(pdu, Reject)
            ]
        assert rejected
        assert {pdu.reason for pdu in rejected} == {RejectReason.IMMEDIATE_COMMAND_REJECT}

    def test_only_commands_inside_the_window_wait(self):
        peer = WatchedPeer()
        peer.log_in()
        for cmd_sn in range(2, 2 * DEPTH):
            write = write_command(cmd_sn, write_10(0, 1), BLOCK_LENGTH, cmd_sn=cmd_sn)
            assert peer.send(write, bytes(BLOCK_LENGTH)) == []
        first = write_command(1, write_10(0, 1), BLOCK_LENGTH, cmd_sn=1)
        responses = peer.send(first, bytes(BLOCK_LENGTH))
        assert [pdu.itt for pdu, _ in responses] == [*range(1, DEPTH + 1)]
        assert all(isinstance(pdu, ScsiResponse) for pdu, _ in responses)

    def test_stream_of_small_pdus_retains_no_buffer(self):
        peer = WatchedPeer()
        peer.log_in()
        ping = frame(immediate(NopOut(itt=RESERVED_TAG, cmd_sn=1)))
        for _ in range(20):
            assert peer.send_bytes(ping * 1000) == []
        assert len(peer.target.connection.framer.memory) == 0
