"""A stream follows the protocol, and counts only commands that transferred all of their data."""

from itertools import cycle

import pytest

from pyiscsi_target.client import BadAnswer, Initiator, Portal, cdbs
from pyiscsi_target.iscsi.constants import FINAL, DataInFlag
from pyiscsi_target.iscsi.initiator.events import TargetFailed
from pyiscsi_target.iscsi.keys import Limits
from pyiscsi_target.iscsi.pdu import DataIn, NopIn, ScsiResponse
from pyiscsi_target.load_generator import stream
from pyiscsi_target.load_generator.stream import CommandStream
from pyiscsi_target.load_generator.workloads import DiskInfo, Load
from tests.support.protocol.engine import TARGET_NAME, Disk, Pair, Policy, Target
from tests.support.protocol.pdus import decode_stream, frame

SIZE = 4096
READ = Load(SIZE, 1)
WITH_STATUS = FINAL | DataInFlag.STATUS


class Running:
    """A stream within three blocks of `SIZE`, and a target that holds its commands."""

    def __init__(self, load, **policy):
        initiator = Initiator()
        self.target = Target(Policy(**policy), Disk(asks=lambda _: SIZE))
        self.target.held = True
        pair = Pair(initiator.settings(TARGET_NAME), self.target)
        pair.log_in()
        self.engine = pair.initiator
        self.failures = []
        disk = DiskInfo(Portal(""), TARGET_NAME, 0, 512, 1 << 30, 3 * SIZE, initiator)
        self.stream = CommandStream(
            self.engine, disk, load, lambda _, result: self.failures.append(result)
        )
        self.submit()

    def submit(self):
        self.stream.submit(0)
        while outgoing := self.engine.take_outgoing():
            assert self.receive(self.target.feed(b"".join(outgoing))) == []

    def receive(self, data):
        self.engine.writable()[: len(data)] = data
        return self.engine.receive(len(data), self.stream.take)


def test_commands_wait_for_the_command_window():
    run = Running(Load(SIZE, 32), queue_depth=4)
    run.submit()
    assert len(run.stream.sent_ns) == len(run.target.commands) == 4
    run.target.connection.respond(run.target.commands[0], 0, data=bytes(SIZE))
    run.receive(run.target.sent())
    run.submit()
    assert len(run.target.commands) == 5
    assert len(run.stream.sent_ns) == 4


@pytest.mark.parametrize("immediate_data", [False, True])
@pytest.mark.parametrize("initial_r2t", [False, True])
def test_log_writes_are_complete_and_sequential_with_any_login_keys(initial_r2t, immediate_data):
    limits = Limits(
        initial_r2t=initial_r2t,
        immediate_data=immediate_data,
        max_recv_data_segment_length=513,  # which needs padding
        first_burst_length=1024,
        max_burst_length=2048,
    )
    run = Running(Load(SIZE, 4, writes=True, fua=True, sequential=True), limits=limits)
    expected = [cdbs.write_16(lba, 8, fua=True) for lba in (0, 8, 16, 0)]
    assert [command.cdb for command in run.target.commands] == expected
    assert {len(b"".join(command.data)) for command in run.target.commands} == {SIZE}


@pytest.mark.parametrize("immediate_data", [False, True])
def test_mix_sends_and_counts_its_shares_of_reads_and_writes(monkeypatch, immediate_data):
    monkeypatch.setattr(stream, "random", cycle(tenths / 10 for tenths in range(10)).__next__)
    load = Load(SIZE, 10, writes=True, fua=True, sequential=True, read_percent=70)
    run = Running(load, limits=Limits(initial_r2t=False, immediate_data=immediate_data))
    reads, writes = run.target.commands[:7], run.target.commands[7:]
    assert [read.cdb for read in reads] == [cdbs.read_16(lba % 24, 8) for lba in range(0, 56, 8)]
    assert [write.cdb for write in writes] == [cdbs.write_16(n, 8, fua=True) for n in (8, 16, 0)]
    for write in writes:
        assert len(b"".join(write.data)) == SIZE
        run.target.connection.respond(write, 0)
    for read in reads:
        run.target.connection.respond(read, 0, data=bytes(SIZE))
    run.receive(run.target.sent())
    assert run.stream.latencies.count == 10


def test_read_is_counted_only_when_its_last_byte_has_arrived():
    run = Running(READ)
    response = frame(DataIn(flags=WITH_STATUS), bytes(SIZE))
    run.receive(response[:-1])
    assert run.stream.latencies.count == 0
    run.receive(response[-1:])
    assert run.stream.latencies.count == 1


@pytest.mark.parametrize(("status", "response", "count"), [(0, 0, 1), (2, 0, 0), (0, 1, 0)])
def test_separate_status_decides_whether_a_read_is_counted(status, response, count):
    run = Running(READ)
    run.receive(frame(DataIn(), bytes(513)))
    run.receive(frame(DataIn(flags=FINAL, data_sn=1, buffer_offset=513), bytes(SIZE - 513)))
    run.receive(frame(ScsiResponse(status=status, response=response)))
    assert (run.stream.latencies.count, len(run.failures)) == (count, 1 - count)


@pytest.mark.parametrize(
    ("load", "pdu", "length"),
    [
        (READ, DataIn(flags=WITH_STATUS), 512),
        (READ, ScsiResponse(), 0),
        (Load(SIZE, 1, writes=True), ScsiResponse(flags=DataInFlag.UNDERFLOW, residual=512), 0),
    ],
)
def test_short_transfer_is_an_error(load, pdu, length):
    with pytest.raises(BadAnswer):
        Running(load).receive(frame(pdu, bytes(length)))


def test_repeated_data_is_a_protocol_error():
    (event,) = Running(READ).receive(frame(DataIn(), bytes(SIZE // 2)) * 2)
    assert isinstance(event, TargetFailed)


def test_ping_between_responses_is_answered():
    run = Running(READ)
    run.receive(frame(DataIn(flags=WITH_STATUS, stat_sn=7), bytes(SIZE)))
    run.receive(frame(NopIn(ttt=5, stat_sn=8)))
    ((answer, _),) = decode_stream(b"".join(run.engine.take_outgoing()))
    assert (answer.ttt, answer.exp_stat_sn) == (5, 8)
