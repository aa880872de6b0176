"""Shared RADOS objects, in a real Ceph cluster."""

from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from queue import SimpleQueue

import pytest

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.ceph.library import Cluster
from pyiscsi_target.storage.ceph.objects import Fenced, SharedObject
from tests.support.protocol.peer import PATIENCE_S

Connect = Callable[[], tuple[str, SharedObject]]
_numbers = count()


@pytest.fixture
def connect(ceph):
    """Return a function that opens the object with a new client, and returns address and object."""
    name = f"test-{next(_numbers)}"
    with ExitStack() as closing:

        def connect():
            cluster = Cluster(ceph.conf, "admin")
            closing.callback(cluster.close)
            pool = cluster.pool("rbd")
            closing.callback(pool.close)
            return cluster.address, SharedObject(pool, name)

        yield connect


def test_missing_object_has_no_values_and_no_watchers(connect):
    _, missing = connect()
    assert missing.read("a", "b") == {}
    assert missing.notify(b"anybody?", 1) == []


def test_change_applies_only_if_its_condition_holds(connect):
    (_, one), (_, two) = connect(), connect()
    assert one.change({"owner": b"one"}, only_if={"owner": b""})
    assert not two.change({"owner": b"two", "more": b"2"}, only_if={"owner": b""})
    assert two.read("owner", "more") == {"owner": b"one"}
    assert one.change({"more": b"\0binary\0", "empty": b""}, only_if={"owner": b"one"})
    assert two.read("owner", "more", "empty") == {
        "owner": b"one",
        "more": b"\0binary\0",
        "empty": b"",
    }


def test_watchers_respond_to_a_notification(connect):
    (_, asking), (_, one), (_, two) = connect(), connect(), connect()
    watches = [
        shared.watch(lambda question, name=name: question + name, lambda error: None)
        for shared, name in ((one, b"one"), (two, b"two"))
    ]
    assert sorted(asking.notify(b"here: ", 10)) == [b"here: one", b"here: two"]
    watches.pop().close()
    assert asking.notify(b"here: ", 10) == [b"here: one"]
    watches.pop().close()


def test_fenced_client_is_notified_and_changes_nothing(connect):
    (address, victim), (_, other) = connect(), connect()
    errors: SimpleQueue[StorageError] = SimpleQueue()
    assert victim.change({"owner": b"victim"}, only_if={})
    watch = victim.watch(lambda question: b"", errors.put)
    other.fence(address)
    other.read("owner")  # the OSD is certain to know of the fence only after this client's request
    with pytest.raises(Fenced, match="has blocklisted this client"):
        victim.change({"owner": b"late"}, only_if={})
    assert errors.get(timeout=PATIENCE_S)
    assert other.read("owner") == {"owner": b"victim"}
    assert other.notify(b"anybody?", 1) == []
    watch.close()
