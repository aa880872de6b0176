"""The control socket's client and server, over Unix and loopback sockets, with faulty clients."""

import asyncio
import contextlib
import json
import socket
import stat
import threading
from collections.abc import Awaitable, Callable

import pytest

from pyiscsi_target.admin.control import (
    ControlError,
    Json,
    NotRunning,
    ask,
    channel,
    client,
    streams,
)
from pyiscsi_target.admin.control import server as server_module
from pyiscsi_target.admin.control.server import CONNECTIONS_MAXIMUM, LINE_LENGTH_MAXIMUM
from pyiscsi_target.state.store import StateStore
from tests.support.protocol.peer import PATIENCE_S
from tests.support.servers.control import control_server
from tests.support.system.small_file_system import frozen, small_file_system


async def echo(request):
    return {"echo": request.model_dump(exclude_unset=True)}


async def refuse(request):
    raise ControlError("not today")


async def fail(request):
    raise RuntimeError("with a detail")


HANDLERS: dict[str, Callable[..., Awaitable[Json]]] = {
    "drop": echo,
    "move": refuse,
    "status": fail,
}


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Raise the timeouts, so that a busy machine does not look like a frozen peer."""
    monkeypatch.setattr(server_module, "REQUEST_TIMEOUT_S", 60.0)
    monkeypatch.setattr(streams, "RESPONSE_TIMEOUT_S", 60.0)
    monkeypatch.setattr(client, "FROZEN_S", 60.0)


@pytest.fixture
def no_unix_sockets(monkeypatch):
    """As on Windows: the server listens on a loopback port."""
    monkeypatch.setattr("pyiscsi_target.admin.control.channel._has_unix_sockets", lambda: False)


@pytest.fixture(params=["short", "long" * 40, "loopback"])
async def directory(request, tmp_path):
    """A state directory with a running server. The long path does not fit in a socket address."""
    if request.param == "loopback":
        request.getfixturevalue("no_unix_sockets")
    directory = tmp_path / request.param
    directory.mkdir()
    server = control_server(directory, HANDLERS)
    await server.start()
    yield directory
    server.close()
    await server.finished()
    with pytest.raises(NotRunning):
        ask(directory, "drop")


def port_and_tokens(directory):
    port, *tokens = json.loads((directory / "loopback" / "control.json").read_text())
    client_token, server = (token.encode() for token in tokens)
    return port, client_token, server


async def connect(directory):
    if directory.name != "loopback":
        with channel.short_path(directory) as path:
            return await asyncio.open_unix_connection(path)
    port, client_token, server = port_and_tokens(directory)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(client_token)
    assert await reader.readexactly(len(server)) == server
    return reader, writer


async def send_raw(directory, line, *, end=False):
    """Send raw bytes, and return the response."""
    reader, writer = await connect(directory)
    writer.write(line)
    if end:
        writer.write_eof()
    answer = await reader.readline()
    assert not await reader.read()  # the connection closes after one response
    writer.close()
    await writer.wait_closed()
    decoded: Json = json.loads(answer)
    return decoded


async def test_request_gets_its_response(directory):
    answer = await asyncio.to_thread(ask, directory, "drop", initiator="ü")
    assert answer == {"echo": {"initiator": "ü"}}


async def test_only_the_owner_can_connect(directory):
    name = "loopback/control.json" if directory.name == "loopback" else channel.SOCKET_NAME
    assert stat.S_IMODE((directory / name).stat().st_mode) == 0o600


async def test_rejection_includes_the_reason(directory):
    with pytest.raises(ControlError, match=r"^not today$"):
        await asyncio.to_thread(ask, directory, "move")


async def test_an_internal_error_does_not_show_details(directory, caplog):
    with pytest.raises(ControlError, match=r"^internal error: RuntimeError; see the server's log"):
        await asyncio.to_thread(ask, directory, "status")
    assert "with a detail" in caplog.text
    assert await asyncio.to_thread(ask, directory, "drop")


@pytest.mark.parametrize(
    "line",
    [
        b"\n",
        b"hello\n",
        b"[]\n",
        b"{}\n",
        b'{"request": []}\n',
        b'{"request": "stop"}\n',
        b"\xff\n",
        b"[" * (LINE_LENGTH_MAXIMUM - 1) + b"\n",
    ],
)
async def test_invalid_request_gets_an_error(directory, line):
    assert set(await send_raw(directory, line)) == {"error"}


async def test_truncated_request_gets_an_error(directory):
    assert set(await send_raw(directory, b'{"request', end=True)) == {"error"}


async def test_overlong_request_gets_an_error(directory):
    reader, writer = await connect(directory)
    writer.write(b"x" * (3 * LINE_LENGTH_MAXIMUM))
    assert b"error" in await reader.readline()
    writer.transport.abort()


async def test_a_silent_client_gets_an_error(directory, monkeypatch):
    monkeypatch.setattr(server_module, "REQUEST_TIMEOUT_S", 0.01)
    assert set(await send_raw(directory, b"")) == {"error"}


async def test_connections_over_the_limit_are_closed(directory, monkeypatch):
    monkeypatch.setattr(server_module, "CONNECTIONS_MAXIMUM", 0)
    with pytest.raises(ControlError, match=r"without a complete response|no server is running"):
        await asyncio.to_thread(ask, directory, "drop")


async def test_stale_socket_is_replaced(tmp_path):
    with socket.socket(socket.AF_UNIX) as leftover, channel.short_path(tmp_path) as path:
        leftover.bind(path)
    with pytest.raises(NotRunning):
        ask(tmp_path, "drop")
    server = control_server(tmp_path, HANDLERS)
    await server.start()
    assert await asyncio.to_thread(ask, tmp_path, "drop")
    server.close()
    server.close()
    await server.finished()


async def test_running_requests_are_answered_before_the_server_stops(tmp_path):
    begun, gate = asyncio.Event(), asyncio.Event()

    async def slow(request):
        begun.set()
        await gate.wait()
        return {"done": True}

    server = control_server(tmp_path, {"status": slow})
    await server.start()
    asked = asyncio.create_task(asyncio.to_thread(ask, tmp_path, "status"))
    await begun.wait()
    server.close()
    gate.set()
    assert await asked == {"done": True}
    await server.finished()


@pytest.mark.parametrize("iterations", range(6))
async def test_client_that_connects_during_the_stop_is_disconnected(tmp_path, iterations):
    """asyncio takes several iterations of the event loop to set up a connection."""
    server = control_server(tmp_path, HANDLERS)
    await server.start()
    with channel.connect(tmp_path, 30) as connection:
        for _ in range(iterations):
            await asyncio.sleep(0)
        server.close()
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.to_thread(connection.recv, 1) == b""


async def test_silent_clients_are_evicted_for_new_ones(directory):
    silent = []
    for _ in range(2 * CONNECTIONS_MAXIMUM):
        _, writer = await connect(directory)
        writer.write(b'{"request')
        silent.append(writer)
    assert await asyncio.to_thread(ask, directory, "drop")
    for writer in silent:
        writer.transport.abort()


@pytest.mark.slow
async def test_a_client_that_does_not_read_does_not_delay_the_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "RESPONSE_TIMEOUT_S", 0.01)
    begun = asyncio.Event()

    async def much(request):
        begun.set()
        return {"much": "x" * (64 << 20)}

    server = control_server(tmp_path, {"status": much})
    await server.start()
    with socket.socket(socket.AF_UNIX) as non_reader:
        with channel.short_path(tmp_path) as path:
            non_reader.connect(path)
        non_reader.sendall(b'{"request": "status"}\n')
        await begun.wait()
        server.close()
        await server.finished()


async def test_truncated_response_is_an_error(tmp_path):
    async def cut(reader, writer):
        await reader.readline()
        writer.write(b'{"echo": {')
        writer.close()
        await writer.wait_closed()

    with channel.short_path(tmp_path) as path:
        server = await asyncio.start_unix_server(cut, path)
    with pytest.raises(ControlError, match="without a complete response"):
        await asyncio.to_thread(ask, tmp_path, "drop")
    server.close()
    await server.wait_closed()


@pytest.mark.parametrize("directory", ["absent", "a file"])
def test_missing_server_raises_not_running(tmp_path, directory):
    (tmp_path / "a file").touch()
    with pytest.raises(NotRunning, match="no server is running"):
        ask(tmp_path / directory, "drop")


@pytest.mark.slow
async def test_close_does_not_block_on_a_frozen_file_system(tmp_path):
    """Other disks are still in use at that time."""
    with small_file_system(tmp_path) as mounted:
        server = control_server(mounted, {})
        await server.start()
        with frozen(mounted):
            server.close()
        with pytest.raises(NotRunning):
            await asyncio.to_thread(ask, mounted, "drop")


# A frozen server


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("others", [0, 150])
async def test_request_is_not_sent_to_a_frozen_server(directory, monkeypatch, others):
    """It would run when the server resumes. `others` is the number of abandoned connections."""
    asked: list[Json] = []

    async def record(request):
        asked.append(request)
        return {}

    monkeypatch.setitem(HANDLERS, "stop", record)
    for _ in range(others):
        with contextlib.suppress(OSError), channel.connect(directory, 0.001):
            pass
    with contextlib.closing(StateStore(directory)):
        with monkeypatch.context() as patch:
            patch.setattr(client, "FROZEN_S", 0.01)
            with pytest.raises(ControlError, match=r"has not responded .* wait .*SIGCONT"):
                ask(directory, "stop")  # called in the event loop, so that the server stalls
        while "echo" not in await asyncio.to_thread(ask_or_return_error, directory):
            pass
    assert not asked


def ask_or_return_error(directory):
    """Send a request to a server that may still be closing abandoned connections."""
    try:
        return ask(directory, "drop")
    except ControlError as error:
        return {"error": str(error)}


@pytest.mark.slow
async def test_client_detects_a_server_that_freezes_during_a_request(tmp_path, monkeypatch):
    """A slow request is not a sign of that, because the server still responds to others."""
    monkeypatch.setattr(client, "FROZEN_S", 0.02)
    frozen, thawed = threading.Event(), threading.Event()
    answers = 0

    async def slow(request):
        while answers < 4:  # noqa: ASYNC110 - one question after each silence
            await asyncio.sleep(0.001)
        frozen.set()
        thawed.wait()  # stalls the whole event loop
        return {}

    hello = client._hello

    def counted(directory):
        """Apply the short limit only to the question that gets no answer."""
        nonlocal answers
        if answers == 4:
            assert frozen.wait(PATIENCE_S)
            return hello(directory)
        with monkeypatch.context() as patch:
            patch.setattr(client, "FROZEN_S", PATIENCE_S)
            response = hello(directory)
        answers += 1
        return response

    monkeypatch.setattr(client, "_hello", counted)
    server = control_server(tmp_path, {"status": slow})
    await server.start()

    def ask_and_thaw():
        try:
            with contextlib.closing(StateStore(tmp_path)):
                ask(tmp_path, "status")
        finally:
            thawed.set()

    with pytest.raises(ControlError, match="has not responded"):
        await asyncio.to_thread(ask_and_thaw)
    assert answers == 4
    monkeypatch.undo()
    await asyncio.to_thread(
        client._require_responsive, tmp_path
    )  # all earlier connections have closed
    server.close()
    await server.finished()


async def test_client_stops_waiting_if_the_sockets_outlive_the_server(directory, monkeypatch):
    """Wine can keep them open after a kill: nothing responds, and the state is not locked."""
    with monkeypatch.context() as patch:
        patch.setattr(client, "FROZEN_S", 0.01)
        with pytest.raises(ConnectionResetError):
            client._require_responsive(directory)  # in the event loop, so that nothing responds
    await asyncio.to_thread(client._require_responsive, directory)


# On a loopback port, which every local user can reach


@pytest.fixture
async def loopback(no_unix_sockets, tmp_path):
    server = control_server(tmp_path, HANDLERS)
    await server.start()
    yield tmp_path
    server.close()
    await server.finished()


@pytest.mark.parametrize("sent", ["", "the server's token", "half a token"])
async def test_request_without_the_token_gets_no_response(loopback, sent):
    port, client_token, server = port_and_tokens(loopback)
    token = {"the server's token": server, "half a token": client_token[:16] + server[:16]}.get(
        sent, b""
    )
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(token + b'{"request": "drop", "padding": "%s"}\n' % bytes(32).hex().encode())
    with contextlib.suppress(ConnectionResetError):
        assert not await reader.read()
    writer.transport.abort()


async def test_unauthenticated_connections_do_not_lock_out_the_operator(loopback):
    port, *_ = port_and_tokens(loopback)
    idle_clients = [
        await asyncio.open_connection("127.0.0.1", port) for _ in range(2 * CONNECTIONS_MAXIMUM)
    ]
    assert await asyncio.to_thread(ask, loopback, "drop")
    for _, writer in idle_clients:
        writer.transport.abort()


@pytest.mark.parametrize("answer", [b"", b'{"purged": {}}\n' * 10])
async def test_other_program_on_the_port_of_a_killed_server_is_not_trusted(
    no_unix_sockets, tmp_path, answer
):
    async def impostor(reader, writer):
        await reader.read(1)
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(impostor, "127.0.0.1", 0) as other:
        port = other.sockets[0].getsockname()[1]
        (tmp_path / "loopback").mkdir()
        file = tmp_path / "loopback" / "control.json"
        file.write_text(json.dumps([port, "c" * 32, "s" * 32]))
        with pytest.raises(NotRunning):
            await asyncio.to_thread(ask, tmp_path, "drop")
    file.write_text("[")
    with pytest.raises(NotRunning):
        ask(tmp_path, "drop")


def test_unreachable_server_counts_as_running(tmp_path):
    store = StateStore(tmp_path)
    with pytest.raises(ControlError, match="cannot be reached") as raised:
        ask(tmp_path, "drop")
    assert not isinstance(raised.value, NotRunning)
    store.close()
    with pytest.raises(NotRunning):
        ask(tmp_path, "drop")
