"""The data of writes: sequences, R2Ts and invalid Data-Out PDUs."""

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.constants import FINAL, RESERVED_TAG
from pyiscsi_target.iscsi.keys import Parameters
from pyiscsi_target.iscsi.target.data_out import (
    INCORRECT_AMOUNT_OF_DATA,
    INVALID_FIELD_IN_COMMAND_IU,
    PROTOCOL_SERVICE_CRC_ERROR,
    SOLICITED_LENGTH_MAX,
    UNEXPECTED_UNSOLICITED_DATA,
    Command,
    Transfer,
    TransferQueue,
)
from pyiscsi_target.iscsi.text import ProtocolError

KIB = 1024
NO_TTT = RESERVED_TAG


def parameters(max_burst=4 * KIB, outstanding=1):
    return Parameters(max_burst_length=max_burst, max_outstanding_r2t=outstanding)


def command(itt, wanted, immediate=0, unsolicited_end=0):
    """Return a write whose CDB takes `wanted` bytes, after `solicit`."""
    write = Command(itt, 0, bytes(16), 0xA1, wanted, 1)
    write.transfer = Transfer(immediate, unsolicited_end)
    write.transfer.wanted = wanted
    return write


def transfer_of(write):
    assert write.transfer is not None
    return write.transfer


def pieces(start, end, segment):
    """Return flags, DataSN, buffer offset and length of each PDU in a sequence."""
    offsets = range(start, end, segment)
    for data_sn, offset in enumerate(offsets):
        length = min(segment, end - offset)
        yield FINAL if offset + length == end else 0, data_sn, offset, length


@dataclass(frozen=True)
class Shape:
    """How the data of a write is split. Lengths are bytes."""

    wanted: int
    immediate: int
    first_burst: int
    max_burst: int
    segment: int
    outstanding: int


@st.composite
def shapes(draw):
    wanted = draw(st.integers(1, 5000))
    return Shape(
        wanted,
        draw(st.integers(0, wanted)),
        draw(st.integers(0, wanted)),
        draw(st.integers(1, 2000)),
        draw(st.integers(1, 800)),
        draw(st.integers(1, 4)),
    )


Sequence = tuple[int, int, int]  # TTT, first buffer offset, end


def next_sequences(queue, options):
    return [
        (r2t.ttt, r2t.buffer_offset, r2t.buffer_offset + r2t.desired_length)
        for r2t in queue.due(options)
    ]


def send(queue, write, sequence, segment):
    """Send one sequence, and let the connection receive it."""
    ttt, start, end = sequence
    for flags, data_sn, offset, length in pieces(start, end, segment):
        assert not transfer_of(write).complete
        assert transfer_of(write).in_sequence(data_sn)
        transfer_of(write).receive(ttt, flags, offset, length)
        if ttt != NO_TTT:
            queue.arrived(transfer_of(write), length)
    queue.add(write)


@given(shapes())
def test_all_data_of_a_write_arrives_once_and_in_order(shape):
    """Immediate, unsolicited and solicited data together cover the buffer."""
    write = command(1, shape.wanted, shape.immediate, shape.first_burst)
    queue, options = TransferQueue(), parameters(shape.max_burst, shape.outstanding)
    queue.add(write)
    unsolicited_end = max(shape.immediate, shape.first_burst)
    sequences: list[Sequence] = []
    if unsolicited_end > shape.immediate:
        sequences.append((NO_TTT, shape.immediate, unsolicited_end))
    covered = shape.immediate
    r2t_count = 0
    while not transfer_of(write).complete:
        solicited = next_sequences(queue, options)
        r2t_count += len(solicited)
        sequences += solicited
        assert 0 < len(sequences) <= shape.outstanding
        ttt, start, end = sequences.pop(0)
        assert start == covered
        assert ttt == NO_TTT or end - start <= shape.max_burst
        send(queue, write, (ttt, start, end), shape.segment)
        covered = end
    assert covered == max(shape.wanted, unsolicited_end)
    assert transfer_of(write).next_r2t_sn == r2t_count
    assert next_sequences(queue, options) == []


class TestTransfer:
    @pytest.mark.parametrize(
        ("immediate", "unsolicited_end", "wanted", "complete"),
        [
            (0, 0, 0, True),
            (512, 0, 512, True),
            (512, 0, 100, True),  # more data than the CDB takes
            (512, 0, 513, False),
            (512, 1024, 512, False),  # enough data, but a sequence has not ended
            (0, 0, None, False),  # what the CDB takes is not known yet
        ],
    )
    def test_transfer_is_complete_once_all_data_and_sequences_have_ended(
        self, immediate, unsolicited_end, wanted, complete
    ):
        transfer = Transfer(immediate, unsolicited_end)
        transfer.wanted = wanted
        assert transfer.complete is complete

    def test_there_is_no_r2t_before_the_end_of_unsolicited_data(self):
        write = command(1, 4 * KIB, 512, 1024)
        assert transfer_of(write).next_sequence(parameters(), 1) is None
        transfer_of(write).receive(NO_TTT, FINAL, 512, 512)
        assert transfer_of(write).next_sequence(parameters(), 1) == (1024, 3 * KIB)

    def test_unsolicited_data_may_end_early(self):
        """An R2T requests the rest (section 11.7.1)."""
        write = command(1, 4 * KIB, 0, 2 * KIB)
        transfer_of(write).receive(NO_TTT, FINAL, 0, 512)
        assert transfer_of(write).next_sequence(parameters(), 1) == (512, 4 * KIB - 512)

    def test_an_empty_data_out_ends_a_sequence_too(self):
        write = command(1, KIB, 512, KIB)
        transfer_of(write).receive(NO_TTT, 0, 512, 256)
        transfer_of(write).receive(NO_TTT, FINAL, 768, 0)
        assert transfer_of(write).next_sequence(parameters(), 1) == (768, 256)

    # An R2T with TTT 5 has requested 1024 bytes. None of these is a valid first PDU.
    @pytest.mark.parametrize(
        ("ttt", "flags", "offset", "length", "message"),
        [
            (6, FINAL, 0, 1024, "no R2T has asked"),
            (NO_TTT, FINAL, 0, 1024, "no R2T has asked"),
            (5, 0, 512, 512, "wrong Buffer Offset"),
            (5, FINAL, 0, 1025, "wrong Buffer Offset"),
            (5, FINAL, 0, 1023, "less data than"),
            (5, FINAL, 0, 0, "less data than"),
            (5, 0, 0, 1024, "no F bit"),
        ],
    )
    def test_invalid_data_out_is_a_protocol_error(self, ttt, flags, offset, length, message):
        write = command(1, 2 * KIB)
        transfer_of(write).next_sequence(parameters(KIB), 5)
        with pytest.raises(ProtocolError, match=message):
            transfer_of(write).receive(ttt, flags, offset, length)

    def test_sequences_must_have_the_order_of_their_r2ts(self):
        """DataSequenceInOrder=Yes."""
        write = command(1, 2 * KIB)
        for ttt in (5, 6):
            transfer_of(write).next_sequence(parameters(KIB, 2), ttt)
        with pytest.raises(ProtocolError, match="no R2T has asked"):
            transfer_of(write).receive(6, FINAL, KIB, KIB)

    def test_each_sequence_counts_its_own_data_sn(self):
        write = command(1, 2 * KIB)
        for ttt in (5, 6):
            transfer_of(write).next_sequence(parameters(KIB, 2), ttt)
        transfer_of(write).receive(5, 0, 0, 512)
        assert not transfer_of(write).in_sequence(0)
        assert transfer_of(write).in_sequence(1)
        transfer_of(write).receive(5, FINAL, 512, 512)
        assert transfer_of(write).in_sequence(0)
        transfer_of(write).receive(6, FINAL, KIB, KIB)
        assert transfer_of(write).complete

    def test_data_after_the_last_sequence_is_an_error(self):
        write = command(1, KIB, 0, KIB)
        transfer_of(write).receive(NO_TTT, FINAL, 0, KIB)
        with pytest.raises(ProtocolError, match="no R2T has asked"):
            transfer_of(write).receive(NO_TTT, FINAL, KIB, 0)

    def test_a_failed_transfer_only_counts_the_ends_of_sequences(self):
        write = command(1, 2 * KIB)
        for ttt in (5, 6):
            transfer_of(write).next_sequence(parameters(KIB, 2), ttt)
        for flags, left in [(0, 2), (FINAL, 1), (0, 1), (FINAL, 0), (FINAL, 0)]:
            transfer_of(write).discard(flags)
            assert len(transfer_of(write).sequences) == left


class TestQueue:
    def test_r2ts_are_sent_in_arrival_order(self):
        queue = TransferQueue()
        for itt in (1, 2, 3):
            queue.add(command(itt, KIB))
        assert [r2t.itt for r2t in queue.due(parameters())] == [1, 2, 3]

    def test_command_added_twice_gets_no_r2t_after_its_removal(self):
        queue, write = TransferQueue(), command(1, KIB)
        queue.add(write)
        queue.add(write)
        queue.remove(write)
        assert [*queue.due(parameters())] == []

    def test_tags_are_never_the_reserved_one(self):
        queue = TransferQueue()
        queue._next_ttt = RESERVED_TAG - 1
        assert [queue.new_ttt(), queue.new_ttt()] == [RESERVED_TAG - 1, 0]

    def test_every_r2t_has_its_own_tag(self):
        queue = TransferQueue()
        for itt in range(5):
            queue.add(command(itt, 4 * KIB))
        tags = [r2t.ttt for r2t in queue.due(parameters(KIB, 4))]
        assert len(set(tags)) == len(tags) == 20

    def test_outstanding_data_is_limited(self):
        queue, options = TransferQueue(), parameters(SOLICITED_LENGTH_MAX // 4, 4)
        writes = [command(itt, SOLICITED_LENGTH_MAX) for itt in (1, 2)]
        for write in writes:
            queue.add(write)
        first = next_sequences(queue, options)
        assert sum(end - start for _, start, end in first) == SOLICITED_LENGTH_MAX
        assert next_sequences(queue, options) == []
        send(queue, writes[0], first[0], SOLICITED_LENGTH_MAX)
        (more,) = queue.due(options)
        assert more.itt == 2

    def test_removed_transfer_lets_the_next_one_start(self):
        queue, options = TransferQueue(), parameters(SOLICITED_LENGTH_MAX)
        ended, waiting = (command(itt, SOLICITED_LENGTH_MAX) for itt in (1, 2))
        queue.add(ended)
        queue.add(waiting)
        assert [r2t.itt for r2t in queue.due(options)] == [1]
        queue.remove(ended)
        assert [r2t.itt for r2t in queue.due(options)] == [2]

    def test_removed_command_gets_no_r2t(self):
        queue = TransferQueue()
        ended, other = command(1, KIB), command(2, KIB)
        queue.add(ended)
        queue.add(other)
        queue.remove(ended)
        assert [r2t.itt for r2t in queue.due(parameters())] == [2]

    def test_an_r2t_identifies_its_command(self):
        queue, write = TransferQueue(), command(7, 3 * KIB, 512)
        write.lun = 0x0003000000000000
        queue.add(write)
        first, second = queue.due(parameters(2 * KIB, 2))
        assert (first.itt, first.lun, first.r2t_sn) == (7, write.lun, 0)
        assert (first.buffer_offset, first.desired_length) == (512, 2 * KIB)
        assert (second.r2t_sn, second.buffer_offset, second.desired_length) == (1, 2560, 512)


@pytest.mark.parametrize(
    ("sense", "key", "code"),
    [
        (UNEXPECTED_UNSOLICITED_DATA, 0x0B, (0x0C, 0x0C)),
        (INCORRECT_AMOUNT_OF_DATA, 0x0B, (0x0C, 0x0D)),
        (PROTOCOL_SERVICE_CRC_ERROR, 0x0B, (0x47, 0x05)),
        (INVALID_FIELD_IN_COMMAND_IU, 0x05, (0x0E, 0x03)),
    ],
)
def test_transport_errors_have_the_specified_sense_data(sense, key, code):
    """Section 11.4.7.2, in the fixed format of SPC-5 clause 4.4.3."""
    assert len(sense) == 18
    assert sense[0] == 0x70
    assert sense[2] == key
    assert sense[7] == len(sense) - 8
    assert (sense[12], sense[13]) == code
