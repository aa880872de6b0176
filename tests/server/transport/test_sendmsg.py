"""Sending queued buffers, completely and in order, in parts of any size."""

import random
import socket
from unittest.mock import Mock

import pytest

from pyiscsi_target.server.transport.sendmsg import (
    BUFFERS_PER_SEND,
    IOV_MAX,
    PLAIN_SEND_LENGTH,
    send_all_now,
    send_piece,
    sender_of,
)


class PlainSocket(socket.socket):
    """A socket without `sendmsg`."""

    @property
    def sendmsg(self):
        raise AttributeError("sendmsg")


Ends = tuple[socket.socket, socket.socket]


def connected(kind):
    ours, theirs = socket.socketpair()
    wrapped = kind(ours.family, ours.type, ours.proto, fileno=ours.detach())
    wrapped.setblocking(False)
    return wrapped, theirs


@pytest.fixture(params=[socket.socket, PlainSocket])
def ends(request):
    ours, theirs = connected(request.param)
    with ours, theirs:
        yield ours, theirs


def pieces(seed, count, longest):
    """Return buffers of every type and length, including empty ones."""
    source = random.Random(seed)
    kinds = (bytes, bytearray, lambda data: memoryview(data))
    return [
        source.choice(kinds)(source.randbytes(source.randrange(longest + 1))) for _ in range(count)
    ]


def drain(ours, theirs, buffers):
    """Send all buffers while reading a little at a time, and return what arrived."""
    send, received = sender_of(ours), bytearray()
    while not send_all_now(send, buffers):
        received += theirs.recv(50_000)
    ours.shutdown(socket.SHUT_WR)
    while data := theirs.recv(1 << 20):
        received += data
    return bytes(received)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("count", "longest"), [(1, 0), (1, 1), (3, 2_000_000), (64, 70_000), (3 * IOV_MAX + 7, 900)]
)
def test_all_data_arrives_in_order(ends, count, longest):
    ours, theirs = ends
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    buffers = pieces(count, count, longest)
    expected = b"".join(buffers)
    assert drain(ours, theirs, buffers) == expected
    assert buffers == []


def test_unsent_data_stays_in_the_queue(ends):
    ours, _ = ends
    data = bytes(range(256)) * 16384
    buffers: list[bytes | bytearray | memoryview] = [data, b"tail"]
    assert not send_all_now(sender_of(ours), buffers)
    left = b"".join(buffers)
    assert 0 < len(left) < len(data)
    assert (data + b"tail").endswith(left)


def test_full_socket_leaves_the_queue_unchanged(ends):
    ours, _ = ends
    send = sender_of(ours)
    assert not send_all_now(send, [bytes(1 << 23)])
    buffers: list[bytes | bytearray | memoryview] = [b"one", b"two"]
    assert not send_all_now(send, buffers)
    assert buffers == [b"one", b"two"]


def test_more_buffers_than_iov_max_are_sent_in_batches(ends):
    """The kernel refuses a longer list with EMSGSIZE."""
    ours, theirs = ends
    buffers: list[bytes | bytearray | memoryview] = [bytes([n & 255]) for n in range(5 * IOV_MAX)]
    expected = b"".join(buffers)
    assert send_all_now(sender_of(ours), buffers)
    assert theirs.recv(1 << 20) == expected


def test_a_lost_connection_is_an_error(ends):
    ours, theirs = ends
    theirs.close()
    with pytest.raises(OSError, match=r"(?i)pipe|reset"):
        send_all_now(sender_of(ours), [b"x"])


def test_one_plain_send_joins_a_limited_length():
    ours, theirs = connected(PlainSocket)
    with ours, theirs:
        sent = sender_of(ours)([b"", bytes(10), bytes(10), bytes(1 << 20)])
        assert sent == PLAIN_SEND_LENGTH


def counting(limit):
    """A sender that accepts `limit` bytes per call."""
    taken = bytearray()

    def send(buffers):
        data = b"".join(buffers)[:limit]
        taken.extend(data)
        return len(data)

    return send, taken


@pytest.mark.parametrize("limit", [1, 2, 3, 5, 7, 1000])
def test_partial_sends_of_any_length_deliver_everything(limit):
    send, taken = counting(limit)
    buffers: list[bytes | bytearray | memoryview] = [b"ab", b"", b"c", bytearray(b"defg"), b"", b""]
    assert send_all_now(send, buffers)
    assert taken == b"abcdefg"


@pytest.mark.parametrize("length", range(1, 10))
def test_a_piece_has_exactly_its_length_and_leaves_the_rest(length):
    send, taken = counting(2)
    buffers = [b"ab", b"", b"c", bytearray(b"defg"), b""]
    assert send_piece(send, buffers, length)
    assert (taken, b"".join(buffers)) == (b"abcdefg"[:length], b"abcdefg"[length:])


def test_a_piece_stops_at_a_full_socket():
    buffers = [b"ab", b"cdefg"]
    assert not send_piece(Mock(side_effect=[3, BlockingIOError]), buffers, 5)
    assert b"".join(buffers) == b"defg"


def test_fast_reader_does_not_monopolize_the_server():
    """Other connections get to run even if the socket never fills up."""
    buffers: list[bytes | bytearray | memoryview] = [bytes(BUFFERS_PER_SEND)] * 3
    sent = 0

    def take_half(window):
        nonlocal sent
        sent += BUFFERS_PER_SEND // 2
        return BUFFERS_PER_SEND // 2

    assert not send_all_now(take_half, buffers)
    assert sent == BUFFERS_PER_SEND
