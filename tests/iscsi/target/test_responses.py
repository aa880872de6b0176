"""What a target sends: Data-In, status, residuals, digests and numbers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.command_window import CommandWindow
from pyiscsi_target.iscsi.constants import FINAL, RESERVED_TAG, DataInFlag
from pyiscsi_target.iscsi.digest import digest
from pyiscsi_target.iscsi.pdu import DataIn, NopIn, ScsiResponse
from pyiscsi_target.iscsi.target import responses
from pyiscsi_target.iscsi.target.data_out import Command, Transfer
from pyiscsi_target.iscsi.target.responses import ResponseWriter
from tests.support.protocol.engine import CHECK_CONDITION, GOOD, INVALID_OPCODE_SENSE, take_all
from tests.support.protocol.pdus import decode_stream

READ, WRITE, NO_DATA = 0xC1, 0xA1, 0x81
STATUS, UNDERFLOW, OVERFLOW = DataInFlag.STATUS, DataInFlag.UNDERFLOW, DataInFlag.OVERFLOW
WRAP = 1 << 32
FIRST_STAT_SN = 100


def command(flags, expected_length):
    return Command(7, 0x0001000000000000, bytes(16), flags, expected_length, 1)


class WriterDriver:
    """A writer, and its decoded output."""

    def __init__(self, segment=8192, burst=262144, stat_sn=FIRST_STAT_SN, **digests):
        self.writer = ResponseWriter(stat_sn)
        self.writer.window = CommandWindow(2, 8)
        self.writer.limit_lengths(segment, burst)
        self.digests = digests
        self.writer.header_digest = digests.get("header_digest", False)
        self.writer.data_digest = digest if digests.get("data_digest") else None

    def respond(self, to, status=GOOD, **result):
        self.writer.respond(to, status, **result)
        return self.sent()

    def sent(self):
        return decode_stream(take_all(self.writer), **self.digests)


def pattern(length):
    return (bytes(range(251)) * (length // 251 + 1))[:length]


class TestDataIn:
    @given(
        length=st.integers(1, 3000),
        expected=st.integers(1, 3000),
        segment=st.integers(1, 1200),
        burst=st.integers(1, 1500),
        collapse=st.booleans(),
    )
    def test_data_in_is_split_at_segments_and_bursts(
        self, length, expected, segment, burst, collapse
    ):
        driver, data = WriterDriver(segment, burst), pattern(length)
        status = GOOD if collapse else CHECK_CONDITION
        sent_pdus = driver.respond(command(READ, expected), status, data=data)
        if not collapse:
            assert isinstance(sent_pdus.pop()[0], ScsiResponse)
        moved = min(length, expected)
        assert b"".join(piece for _, piece in sent_pdus) == data[:moved]
        offset = in_burst = 0
        for data_sn, (pdu, piece) in enumerate(sent_pdus):
            assert isinstance(pdu, DataIn)
            assert (pdu.data_sn, pdu.buffer_offset) == (data_sn, offset)
            assert 0 < len(piece) <= segment
            offset += len(piece)
            in_burst += len(piece)
            assert in_burst <= burst
            ends_burst = in_burst == burst or offset == moved
            assert bool(pdu.flags & FINAL) is ends_burst
            assert bool(pdu.flags & STATUS) is (collapse and offset == moved)
            if ends_burst:
                in_burst = 0

    def test_batched_response_has_the_same_bytes_as_an_unbatched_one(self, monkeypatch):
        """It keeps its position among other responses, and its sequence numbers."""
        streams = []
        for batch_size in (4, 1 << 20):
            monkeypatch.setattr(responses, "PDUS_PER_BATCH", batch_size)
            driver = WriterDriver(512, 1024, header_digest=True, data_digest=True)
            data = pattern(7000)
            writer = driver.writer
            for length in (512, 7000, 512, 6000, 512):
                writer.respond(command(READ, length), GOOD, data=data[:length])
            writer.respond(command(NO_DATA, 0), GOOD)
            assert len(writer.outgoing) < 10 or batch_size > 4
            streams.append(take_all(writer))
            assert writer.unsent_length() == 0
            writer.respond(command(NO_DATA, 0), GOOD)
            assert writer.outgoing, "the next response is sent immediately"
        assert streams[0] == streams[1]

    def test_a_short_read_needs_one_header_and_no_copy(self):
        driver, data = WriterDriver(), bytearray(4096)
        driver.writer.respond(command(READ, 4096), GOOD, data)
        header, sent = driver.writer.outgoing
        assert len(header) == 48
        assert sent is data

    @pytest.mark.parametrize("length", [0, 1, 2, 3, 4, 5])
    def test_data_is_padded_to_four_bytes(self, length):
        driver = WriterDriver()
        driver.writer.respond(command(READ, length), GOOD, pattern(length))
        assert sum(map(len, driver.writer.outgoing)) % 4 == 0
        sent_pdus = driver.sent()
        assert b"".join(data for _, data in sent_pdus) == pattern(length)

    @pytest.mark.parametrize("length", [10, 8192, 8193])
    def test_data_in_without_status_has_no_stat_sn(self, length):
        driver = WriterDriver()
        *others, (last, _) = driver.respond(command(READ, length), data=pattern(length))
        for pdu, _ in others:
            assert (pdu.stat_sn, pdu.status, pdu.residual) == (0, 0, 0)
            assert not pdu.flags & (UNDERFLOW | OVERFLOW)
        assert last.stat_sn == FIRST_STAT_SN
        assert (last.lun, last.ttt, last.itt) == (0, RESERVED_TAG, 7)


class TestResiduals:
    """Residuals are the same in a Data-In with status (11.7.3) and a SCSI Response (11.4.5)."""

    CASES = pytest.mark.parametrize(
        ("flags", "expected", "result", "residual_flag", "residual"),
        [
            (READ, 512, {"data": bytes(512)}, 0, 0),
            (READ, 512, {"data": bytes(100)}, UNDERFLOW, 412),
            (READ, 100, {"data": bytes(512)}, OVERFLOW, 412),
            (READ, 512, {"data": b""}, UNDERFLOW, 512),
            (READ, 512, {}, UNDERFLOW, 512),
            (READ, 0, {"data": bytes(512)}, OVERFLOW, 512),
            (READ, 0, {}, 0, 0),
            (NO_DATA, 0, {}, 0, 0),
            (NO_DATA, 0, {"data": bytes(36)}, OVERFLOW, 36),
            (WRITE, 512, {}, 0, 0),
            (WRITE, 512, {"data_out_length": 512}, 0, 0),
            (WRITE, 512, {"data_out_length": 100}, UNDERFLOW, 412),
            (WRITE, 100, {"data_out_length": 512}, OVERFLOW, 412),
            (WRITE, 512, {"data_out_length": 0}, UNDERFLOW, 512),
            (WRITE, 0, {"data_out_length": 0}, 0, 0),
        ],
    )

    @CASES
    @pytest.mark.parametrize("status", [GOOD, CHECK_CONDITION])
    def test_residual_reports_the_difference_from_the_expected_length(
        self, flags, expected, result, residual_flag, residual, status
    ):
        *_, (last, _) = WriterDriver().respond(command(flags, expected), status, **result)
        assert last.flags & (OVERFLOW | UNDERFLOW) == residual_flag
        assert last.residual == residual
        assert last.status == status

    def test_overflow_sets_no_other_residual_flag(self):
        ((response, _),) = WriterDriver().respond(command(WRITE, 5), data_out_length=9)
        assert response.flags == FINAL | OVERFLOW
        assert response.bidirectional_read_residual == 0


class TestResponse:
    @pytest.mark.parametrize("status", [0x02, 0x08, 0x18, 0x28, 0x40])
    def test_other_statuses_need_a_scsi_response(self, status):
        ((response, data),) = WriterDriver().respond(command(READ, 512), status)
        assert isinstance(response, ScsiResponse)
        assert (response.status, response.response, data) == (status, 0, b"")

    def test_exp_data_sn_counts_the_r2ts_of_a_write(self):
        write = command(WRITE, 512)
        write.transfer = Transfer(0, 0)
        write.transfer.next_r2t_sn = 3
        ((response, _),) = WriterDriver().respond(write)
        assert response.exp_data_sn == 3


class TestNumbers:
    @pytest.mark.parametrize("credit", [0, 1])
    @pytest.mark.parametrize(
        "result", [{"data": bytes(512)}, {"data": bytes(100)}, {"status": CHECK_CONDITION}, {}]
    )
    def test_response_advances_max_cmd_sn_by_its_credit(self, credit, result):
        driver, read = WriterDriver(), command(READ, 512)
        read.credit = credit
        before = driver.writer.window.max_cmd_sn
        *_, (last, _) = driver.respond(read, **result)
        assert last.exp_cmd_sn == 2
        assert last.max_cmd_sn == driver.writer.window.max_cmd_sn == before + credit

    @pytest.mark.parametrize("length", [512, 8192 * 3])
    def test_stat_sn_wraps(self, length):
        driver = WriterDriver(stat_sn=WRAP - 1)
        stat_sns = [
            driver.respond(command(READ, length), data=bytes(length))[-1][0].stat_sn
            for _ in range(2)
        ]
        assert stat_sns == [WRAP - 1, 0]

    def test_max_cmd_sn_wraps(self):
        driver = WriterDriver()
        driver.writer.window = CommandWindow(WRAP - 1, 1)
        ((data_in, _),) = driver.respond(command(READ, 4), data=bytes(4))
        assert (data_in.exp_cmd_sn, data_in.max_cmd_sn) == (WRAP - 1, 0)

    def test_queued_pdu_gets_the_current_sequence_numbers(self):
        driver = WriterDriver()
        driver.writer.queue(NopIn(itt=3, stat_sn=driver.writer.next_stat_sn()), b"ping!")
        ((nop_in, data),) = driver.sent()
        assert (nop_in.stat_sn, nop_in.exp_cmd_sn, nop_in.max_cmd_sn) == (FIRST_STAT_SN, 2, 9)
        assert data == b"ping!"
        assert driver.writer.stat_sn == FIRST_STAT_SN + 1


@pytest.mark.parametrize("header_digest", [False, True])
@pytest.mark.parametrize("data_digest", [False, True])
@pytest.mark.parametrize(
    "result",
    [
        {"data": pattern(5)},
        {"data": pattern(512)},
        {"data": memoryview(pattern(2000))},
        {"status": CHECK_CONDITION, "sense": INVALID_OPCODE_SENSE},
        {},
    ],
)
def test_digests_are_valid_and_leave_the_content_unchanged(header_digest, data_digest, result):
    """`decode_stream` checks every digest."""
    plain = WriterDriver(512).respond(command(READ, 1999), **result)
    driver = WriterDriver(512, header_digest=header_digest, data_digest=data_digest)
    assert driver.respond(command(READ, 1999), **result) == plain
