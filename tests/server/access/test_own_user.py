"""`me@localhost` allows the server's user, and no other user of the same machine."""

import errno
import http.client
import json
import os
import re
import shlex
import socket
import sys
from contextlib import closing

import pytest

import pyiscsi_target
from pyiscsi_target.admin.control import ControlError, NotRunning, ask
from pyiscsi_target.admin.control.names import expand_initiator
from pyiscsi_target.admin.hosting.web_process import token_of
from pyiscsi_target.client import LoginRefused
from pyiscsi_target.config.load import load_config, warnings_of
from pyiscsi_target.demo import server as demo_server
from pyiscsi_target.iscsi.pdu import AsyncMessage
from pyiscsi_target.server.access.acl import ConfiguredTargets, Source
from pyiscsi_target.server.access.denied_logins import entry_for
from pyiscsi_target.state.store import StateStore
from pyiscsi_target.util.own_command import own_command
from tests.support.frontends.commands import listed, result_of, succeeds
from tests.support.protocol.peer import INITIATOR, Peer
from tests.support.servers import server as processes
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET, Setup
from tests.support.servers.shipped_configs import shipped_config
from tests.support.system.capabilities import CHOWN, SOCKET_OWNERS, needs
from tests.support.system.network import ip, network_namespace
from tests.support.system.process import child, run_tool

ME = "me@localhost"
STRANGER = 4711
DISKS = {name: {"path": "ram:", "size": "1 MiB"} for name in "ab"}

with_a_stranger = needs(CHOWN, SOCKET_OWNERS)


def lab(directory, *initiators, **settings):
    targets = {TARGET: {"initiators": initiators, **settings}}
    return config_of(directory, disks=DISKS, targets=targets)


def strangers_socket(address):
    """Connect with a socket that belongs to another user."""
    connection = socket.socket()
    os.fchown(connection.fileno(), STRANGER, -1)
    connection.connect(address)
    return connection


def stranger(live):
    connection = strangers_socket(live.address())
    connection.setblocking(False)
    live.peers.append(Peer(connection, live.address()))
    return live.peers[-1]


@with_a_stranger
@pytest.mark.parametrize("how", ["--last", "alert"])
async def test_another_user_is_denied_until_allowed_from_this_machine_only(tmp_path, how):
    file = tmp_path / "config.toml"
    async with serving(lab(tmp_path, ME), tmp_path) as live:
        await live.log_in(initiator=f"{INITIATOR}-own")
        with pytest.raises(LoginRefused):
            await stranger(live).log_in()
        assert ME in str(live.events("login_denied")[0]["reason"])
        (alert,) = json.loads((await succeeds("status", file, "--json")).stdout)["problems"]
        assert ME in str(alert)

        if how == "alert":
            await succeeds(*shlex.split(alert["command"])[1:])
        else:
            await succeeds("allow", file, "--last", "--yes")
        await stranger(live).log_in()
        assert live.app.running.luns_for(TARGET, INITIATOR, Source("192.0.2.7")) is None
        assert json.loads((await succeeds("status", file, "--json")).stdout)["problems"] == []


@with_a_stranger
async def test_discovery_lists_the_target_only_to_this_user(tmp_path):
    async with serving(lab(tmp_path, ME), tmp_path) as live:
        for peer, is_listed in (await live.connect(), True), (stranger(live), False):
            await peer.log_in(None)
            await peer.send(peer.text([("SendTargets", "All")])[1])
            _, targets = await peer.receive()
            assert (TARGET.encode() in targets) == is_listed


@with_a_stranger
async def test_later_entry_applies_to_another_user(tmp_path):
    config = lab(tmp_path, ME, {"address": "127.0.0.0/8", "luns": {0: "b"}})
    assert not warnings_of(config, tmp_path / "config.toml")
    async with serving(config, tmp_path) as live:
        await live.log_in(initiator=f"{INITIATOR}-own")
        await stranger(live).log_in()
        sessions = live.app.connections.sessions.by_key.values()
        assert [len(session.nexus.luns) for session in sessions] == [2, 1]
        rules = (await listed("target", tmp_path / "config.toml"))[TARGET]["initiators"]
        assert [rule["connected"] for rule in rules] == [[f"{INITIATOR}-own"], [INITIATOR]]
        assert expand_initiator(rules[0]["id"]) == ME


@with_a_stranger
async def test_another_user_cannot_join_the_session(tmp_path):
    other = {"address": "127.0.0.1", "luns": {0: "b"}}
    async with serving(lab(tmp_path, ME, other, connections_per_session=2), tmp_path) as live:
        keys = {"MaxConnections": "2"}
        tsih = (await live.log_in(keys=keys)).tsih
        with pytest.raises(LoginRefused):
            await stranger(live).log_in(tsih=tsih, cid=1, keys=keys)
        await (await live.connect()).log_in(tsih=tsih, cid=1, keys=keys)


async def test_session_outlives_reloads_until_its_entry_is_removed(tmp_path):
    file = tmp_path / "config.toml"
    async with serving(lab(tmp_path, "127.0.0.1"), tmp_path) as live:
        peer = await live.log_in()
        await succeeds("allow", file, "ME@localhost")
        (warning,) = (await result_of(file, "deny", "127.0.0.1"))["warnings"][:1]
        assert ME in warning
        assert not (await result_of(file, "allow", "192.0.2.0/24"))["warnings"]
        await peer.ready()
        assert not peer.messages
        await succeeds("deny", file, ME)
        request, _ = await peer.receive()
        assert isinstance(request, AsyncMessage)


async def test_denying_this_user_warns_of_a_loopback_network(tmp_path):
    lab(tmp_path, ME, "127.0.0.0/8")
    warnings = (await result_of(tmp_path / "config.toml", "deny", ME))["warnings"]
    assert "127.0.0.0/8" in warnings[0]


def test_neighbor_is_allowed_by_its_name_alone(tmp_path):
    assert entry_for(INITIATOR, "192.0.2.7", lab(tmp_path, ME).targets.values()) == INITIATOR


@pytest.mark.parametrize(("word", "advice"), [("AT", "single argument"), ("me", ME)])
def test_words_of_other_entries_are_not_taken_for_computers(word, advice):
    with pytest.raises(ValueError, match=advice):
        expand_initiator(word)


@pytest.mark.parametrize(
    ("is_on_path", "is_sudo", "program"),
    [(True, False, "pyiscsi-target"), (False, False, "{}"), (True, True, "sudo {}")],
)
def test_printed_commands_start_the_same_program(
    tmp_path, monkeypatch, is_on_path, is_sudo, program
):
    script = tmp_path / "pyiscsi-target"
    script.touch(0o755)
    monkeypatch.setattr(sys, "argv", [str(script)])
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", str(tmp_path if is_on_path else tmp_path / "other"))
    if is_sudo:
        monkeypatch.setenv("SUDO_UID", str(STRANGER))
    assert shlex.split(own_command("status")) == [
        *(word.format(script) for word in program.split()),
        "status",
    ]


def test_socket_that_a_server_under_sudo_has_left_is_not_a_running_server(tmp_path, monkeypatch):
    def deny(*_):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(socket.socket, "connect", deny)
    with closing(StateStore(tmp_path)), pytest.raises(ControlError, match="Permission denied"):
        ask(tmp_path, "status")
    with pytest.raises(NotRunning):
        ask(tmp_path, "status")


@pytest.mark.parametrize("text", [shipped_config("lab.toml"), demo_server._CONFIG])
def test_sample_and_demonstration_allow_only_this_user(tmp_path, text):
    (tmp_path / "lab.toml").write_text(text, encoding="utf-8")
    targets = ConfiguredTargets(load_config(tmp_path / "lab.toml"))
    assert targets.visible_targets(INITIATOR, Source("127.0.0.1", is_own_user=True))
    for address in ("127.0.0.1", "::1", "192.168.1.7"):
        assert not targets.visible_targets(INITIATOR, Source(address))


@with_a_stranger
@pytest.mark.slow
async def test_embedded_server_denies_another_user():
    with pyiscsi_target.serve(size="1 MiB") as target:
        host, port, name = re.match(r"iscsi://(.*):(\d+)/(.*)/", target.url).groups()
        address = host, int(port)
        with await Peer.connect(address) as own:
            await own.log_in(name)
        connection = strangers_socket(address)
        connection.setblocking(False)
        with Peer(connection, address) as peer, pytest.raises(LoginRefused):
            await peer.log_in(name)


@with_a_stranger
def test_another_user_needs_a_token_for_the_web_ui(tmp_path):
    def status_of(path, connect, **headers):
        with closing(http.client.HTTPConnection(host, int(port))) as connection:
            connection.sock = connect((host, int(port)))
            connection.request("GET", path, headers=headers)
            return connection.getresponse().status

    with processes.serving(Setup(DISKS, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        host, port = str(server.web()).split(":")
        token = f"Bearer {token_of(tmp_path / 'state')}"
        for path in ("/api/status", "/metrics"):
            assert status_of(path, socket.create_connection) == 200
            assert status_of(path, strangers_socket) == 401
            assert status_of(path, strangers_socket, Authorization=token) == 200


@pytest.mark.slow
def test_commands_that_serve_image_prints_work(tmp_path):
    program = [sys.executable, "-m", "pyiscsi_target"]
    with network_namespace():
        ip("link add lan up type bridge")
        ip("address add 10.1.0.5/24 dev lan")
        serve = [*program, "serve", "a.img", "--size", "1MiB", "--web", "off"]
        with child(serve, cwd=tmp_path, merge=True) as server:
            allow = server.wait_for_line(r"^pyiscsi-target (allow \S+ NETWORK/24)$")[1]
            assert not server.matches("iscsiadm|IscsiTarget")
            run_tool(shlex.split(server.wait_for_line("^qemu-img .*")[0]))
            run_tool([*program, *shlex.split(allow.replace("NETWORK", "10.1.0.0"))])
            assert server.stop() == 0
    (target,) = load_config(tmp_path / "a.toml").targets.values()
    assert [*map(str, target.initiators)] == [ME, "10.1.0.0/24"]
