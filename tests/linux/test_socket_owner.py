"""Which local connections count as this user's own."""

import errno
import os
import socket
import struct
from contextlib import ExitStack

import pytest

from pyiscsi_target.linux import socket_owner
from pyiscsi_target.linux.socket_owner import is_own_user, would_be_own_user
from tests.support.system.capabilities import CHOWN, SOCKET_OWNERS, needs
from tests.support.system.network import ip, network_namespace

STRANGER, NOBODY = 4711, 65534

pytestmark = needs(SOCKET_OWNERS)


@pytest.fixture
def connect(monkeypatch):
    """Return a function that returns the client's and the server's end of a new connection."""
    monkeypatch.delenv("SUDO_UID", raising=False)
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    socket_owner._reports_owners.cache_clear()
    with ExitStack() as sockets:

        def connect(listens_on="127.0.0.1", host=None, user=None):
            family, *_, address = socket.getaddrinfo(listens_on, 0)[0]
            listening = socket.create_server(
                address, family=family, dualstack_ipv6=listens_on == "::"
            )
            sockets.enter_context(listening)
            client = socket.create_connection((host or listens_on, listening.getsockname()[1]))
            sockets.enter_context(client)
            if user is not None:
                os.fchown(client.fileno(), user, -1)
            return client, sockets.enter_context(listening.accept()[0])

        yield connect
    socket_owner._reports_owners.cache_clear()


def fail_lookups(monkeypatch, number):
    def fail(client, server):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(socket_owner, "_owner", fail)


def test_own_connection_counts(connect):
    assert is_own_user(connect()[1])


@needs(CHOWN)
@pytest.mark.parametrize(
    ("listens_on", "host"),
    [
        ("127.0.0.5", None),
        ("10.1.0.5", None),
        ("::1", None),
        ("fe80::5%lan", None),
        ("127.0.0.1", "::ffff:127.0.0.1"),
        ("::", "127.0.0.1"),
    ],
)
def test_only_the_owner_counts_at_every_kind_of_address(connect, listens_on, host):
    with network_namespace():
        ip("link add lan up type bridge")
        ip("address add 10.1.0.5/24 dev lan")
        ip("address add fe80::5/64 dev lan nodad")
        assert is_own_user(connect(listens_on, host)[1])
        assert not is_own_user(connect(listens_on, host, STRANGER)[1])


def test_closed_socket_does_not_count(connect):
    client, accepted = connect()
    client.close()
    assert accepted.recv(1) == b""
    assert not is_own_user(accepted)


def test_listener_on_the_port_of_a_reset_connection_is_not_its_owner(connect):
    client, accepted = connect()
    ends = client.getsockname(), client.getpeername()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    with socket.create_server(ends[0]):
        assert socket_owner._owner(*ends) is None
        assert not is_own_user(accepted)


@needs(CHOWN)
def test_user_who_ran_sudo_counts_except_in_a_service(connect, monkeypatch):
    _, accepted = connect(user=STRANGER)
    monkeypatch.setenv("SUDO_UID", str(STRANGER + 1))
    assert not is_own_user(accepted)
    monkeypatch.setenv("SUDO_UID", str(STRANGER))
    assert is_own_user(accepted)
    monkeypatch.setenv("INVOCATION_ID", "1f")
    assert not is_own_user(accepted)


@needs(CHOWN)
@pytest.mark.parametrize(("users", "counts"), [("0 0 4294967295", True), ("65534 1000 1", False)])
def test_nobody_counts_only_if_it_cannot_be_an_unmapped_user(
    connect, monkeypatch, tmp_path, users, counts
):
    _, accepted = connect(user=NOBODY)
    (tmp_path / "uid_map").write_text(users)
    monkeypatch.setattr(socket_owner, "_USER_MAP", tmp_path / "uid_map")
    monkeypatch.setattr(os, "geteuid", lambda: NOBODY)
    assert is_own_user(accepted) == counts


def test_lack_of_descriptors_denies_without_turning_the_check_off(connect, monkeypatch):
    _, accepted = connect()
    with monkeypatch.context() as patch:
        fail_lookups(patch, errno.EMFILE)
        assert not is_own_user(accepted)
    assert is_own_user(accepted)
    assert would_be_own_user("192.0.2.1")
    fail_lookups(monkeypatch, errno.ENOENT)
    assert not is_own_user(accepted)


def test_only_loopback_counts_without_sock_diag(connect, monkeypatch):
    fail_lookups(monkeypatch, errno.EPROTONOSUPPORT)
    assert is_own_user(connect()[1])
    assert not would_be_own_user("10.1.0.5")
    assert not would_be_own_user("server.example")
    with network_namespace():
        ip("address add 10.1.0.5/32 dev lo")
        assert not is_own_user(connect("10.1.0.5")[1])
