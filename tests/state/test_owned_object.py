"""Documents in a real Ceph cluster, which one server owns at a time."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from itertools import count
from queue import SimpleQueue
from unittest.mock import create_autospec

import pytest

from pyiscsi_target.state.owned_object import OwnedByOther, OwnedObject, Server
from pyiscsi_target.state.pools import Cluster, OwnedObjects, PoolObjects
from pyiscsi_target.state.store import StateError
from pyiscsi_target.storage.base import StorageFault
from pyiscsi_target.storage.ceph import objects
from tests.support.protocol.peer import PATIENCE_S

RBD = ("rbd", "")
_numbers = count()


class Gateways:
    """Servers that share one object. Each has its own user, and therefore its own client."""

    def __init__(self, ceph, closing):
        self._conf, self._closing = ceph.conf, closing
        self._name = f"state-{next(_numbers)}"
        self.lost: SimpleQueue[str] = SimpleQueue()

    def cluster(self, name):
        return Cluster(self._conf, name, self._name)

    def server(self, name, *, silent=None):
        server = Server(name, ("192.0.2.1:3260",), self.lost.put)
        opened = OwnedObjects(self.cluster(name), server, silent)
        self._closing.callback(opened.leave)
        return opened

    def reader(self):
        opened = PoolObjects(self.cluster("reader"))
        self._closing.callback(opened.leave)
        return opened.open([RBD])[RBD]


@pytest.fixture
def gateways(ceph):
    with ExitStack() as closing:
        yield Gateways(ceph, closing)


def test_documents_survive_their_owner(gateways):
    first = gateways.server("first")
    owned = first.open([RBD])[RBD]
    assert not owned.has("disk")
    assert owned.load("disk") is None
    owned.save("disk", {"serial": "\u00fc"})
    first.leave()
    assert gateways.reader().owner() is None
    second = gateways.server("second").open([RBD])[RBD]
    assert second.load("disk") == {"serial": "\u00fc"}
    assert gateways.reader().load("disk") == {"serial": "\u00fc"}


def test_responsive_owner_is_not_replaced(gateways):
    owned = gateways.server("first").open([RBD])[RBD]
    with pytest.raises(OwnedByOther, match=r'"first", which listens on 192\.0\.2\.1:3260; stop'):
        gateways.server("second").open([RBD])
    owned.save("disk", {})
    owner = gateways.reader().owner()
    assert owner is not None
    assert owner.name == "first"


def test_a_server_that_was_replaced_saves_nothing(gateways):
    owned = gateways.server("first").open([RBD])[RBD]
    owned.save("disk", {"saved": "in time"})
    owner = gateways.reader().owner()
    assert owner is not None
    second = gateways.server("second", silent=owner.address).open([RBD])[RBD]
    assert "has blocklisted this client" in gateways.lost.get(timeout=PATIENCE_S)
    with pytest.raises(StateError, match="has blocklisted this client"):
        owned.save("disk", {"saved": "late"})
    assert second.load("disk") == {"saved": "in time"}


def test_only_one_of_two_competing_servers_replaces_a_dead_owner(gateways, monkeypatch):
    """The slower one also fences the dead server, but then finds the other as the owner."""
    gateways.server("dead").open([RBD])
    dead = gateways.reader().owner()
    assert dead is not None
    fence = objects.SharedObject.fence
    faster = []

    def be_slower(shared, address):
        monkeypatch.setattr(objects.SharedObject, "fence", fence)
        faster.append(gateways.server("faster", silent=dead.address).open([RBD])[RBD])
        shared.fence(address)

    monkeypatch.setattr(objects.SharedObject, "fence", be_slower)
    with pytest.raises(OwnedByOther, match='"faster"'):
        gateways.server("slower", silent=dead.address).open([RBD])
    faster[0].save("disk", {})


def test_takeover_succeeds_after_another_server_died_while_taking_over(gateways):
    """The dead owner stays on record until the next server has also fenced it."""
    owned = gateways.server("first").open([RBD])[RBD]
    owner = gateways.reader().owner()
    assert owner is not None
    gateways.reader()._object.fence(owner.address)
    objects.fenced.clear()  # the next one is another process
    assert gateways.reader().owner() == owner
    gateways.server("next").open([RBD])[RBD].save("disk", {"saved": "next"})
    with pytest.raises(StateError):
        owned.save("disk", {"saved": "late"})


def test_idle_owner_learns_from_its_check_that_it_was_fenced():
    """A real cluster would also end the watch, which could report the loss first."""
    shared = create_autospec(objects.SharedObject, instance=True)
    shared.read.return_value = {}
    lost = []
    owned = OwnedObject(shared, "the object", Server("first", on_lost=lost.append), "address")
    owned.take()
    shared.notify.side_effect = objects.Fenced(StorageFault.GONE, "blocklisted")
    with pytest.raises(StateError):
        owned.check()
    assert lost == ["blocklisted"]


def test_owner_restores_a_lost_watch(gateways):
    servers = gateways.server("first")
    owned = servers.open([RBD])[RBD]
    owned._watch.close()
    reader, owner = gateways.reader(), gateways.reader().owner()
    assert reader.ask(owner, {}) is None
    servers.check()
    assert reader.ask(owner, {}) == {"address": owner.address}


_FROZEN = """
import sys
from pathlib import Path
from pyiscsi_target.state.owned_object import Server
from pyiscsi_target.state.pools import Cluster, OwnedObjects
from pyiscsi_target.state.store import StateError

conf, name = sys.argv[1:]
objects = OwnedObjects(Cluster(Path(conf), "admin", name), Server("frozen"))
owned = objects.open([("rbd", "")])["rbd", ""]
print("owner", flush=True)
sys.stdin.readline()
try:
    owned.save("disk", {"saved": "late"})
except StateError as error:
    print(error, flush=True)
"""


def test_a_frozen_server_is_replaced_and_saves_nothing_later(gateways):
    cluster = gateways.cluster("")
    command = [sys.executable, "-c", _FROZEN, str(cluster.conf), cluster.name]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as frozen:
        assert frozen.stdout.readline() == "owner\n"
        os.kill(frozen.pid, signal.SIGSTOP)
        owned = gateways.server("next").open([RBD])[RBD]
        frozen.stdin.write("\n")
        frozen.stdin.flush()
        os.kill(frozen.pid, signal.SIGCONT)
        assert "has blocklisted this client" in frozen.stdout.readline()
    assert not owned.has("disk")
