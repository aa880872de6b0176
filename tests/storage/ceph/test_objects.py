"""Objects that programs share, in a real Ceph cluster."""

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
    """Each call returns the same object through a client of its own, after that one's address."""
    name = f"test-{next(_numbers)}"
    with ExitStack() as closing:

        def connect():
            cluster = Cluster(ceph.conf, "admin")
            closing.callback(cluster.close)
            pool = cluster.pool("rbd")
            closing.callback(pool.close)
            return cluster.address, SharedObject(pool, name)

        yield connect


def test_a_missing_object_has_no_values_and_nobody_who_answers(connect):
    _, missing = connect()
    assert missing.read("a", "b") == {}
    assert missing.notify(b"anybody?", 1) == []


def test_a_value_changes_only_if_another_one_is_as_expected(connect):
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


def test_those_who_watch_an_object_answer(connect):
    (_, asking), (_, one), (_, two) = connect(), connect(), connect()
    watches = [
        shared.watch(lambda question, name=name: question + name, lambda error: None)
        for shared, name in ((one, b"one"), (two, b"two"))
    ]
    assert sorted(asking.notify(b"here: ", 10)) == [b"here: one", b"here: two"]
    watches.pop().close()
    assert asking.notify(b"here: ", 10) == [b"here: one"]
    watches.pop().close()


def test_a_fenced_client_hears_of_it_and_changes_nothing(connect):
    (address, victim), (_, other) = connect(), connect()
    errors: SimpleQueue[StorageError] = SimpleQueue()
    assert victim.change({"owner": b"victim"}, only_if={})
    watch = victim.watch(lambda question: b"", errors.put)
    other.fence(address)
    with pytest.raises(Fenced, match="has blocklisted this client"):
        victim.change({"owner": b"late"}, only_if={})
    assert errors.get(timeout=PATIENCE_S)
    assert other.read("owner") == {"owner": b"victim"}
    assert other.notify(b"anybody?", 1) == []
    watch.close()
