"""Which tests are slow, how many examples they take, that nobody seems to freeze the disks, and the
Ceph cluster for all."""

import gc
from collections import Counter
from types import SimpleNamespace

import pytest
from hypothesis import settings

from pyiscsi_target.storage.file import device_queue, freeze
from tests.support.ceph.cluster import running_ceph
from tests.support.system.io_engines import ENGINES

settings.register_profile("quick", deadline=None, max_examples=25)
settings.register_profile("thorough", deadline=None)  # the tests assert no timings


def pytest_configure(config):
    settings.load_profile("quick" if "not slow" in config.option.markexpr else "thorough")


def pytest_collection_finish():
    """Tests that look for leaks call `gc.collect`. It need not look at thousands of tests, too."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def unwatched_roots():
    """Every write asks whether it may. Else any program that opens `/` would send it to a thread,
    because a freeze may follow.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(freeze, "_hints", SimpleNamespace(watch=lambda fd: False))
        yield


@pytest.fixture(autouse=True)
def uncongested_devices():
    """Otherwise the I/O of other tests, or of a busy machine, would send reads to threads."""
    device_queue._queues.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(device_queue, "_count_in_flight", lambda path: 0)
        yield


@pytest.fixture(params=ENGINES, ids=lambda engine: engine.name)
def io_engine(request):
    """Run the test on each I/O engine. Start server processes with `io_engine.command`."""
    with request.param.selected():
        yield request.param


@pytest.fixture(scope="session")
def ceph(tmp_path_factory):
    """A Ceph cluster that all tests share. One that stops or fills it starts its own."""
    with running_ceph(tmp_path_factory.mktemp("ceph")) as cluster:
        yield cluster


def _is_external(item):
    """Return True if the test depends on a guest, a browser, Wine or Ceph."""
    fixtures = {"browser", "ceph", "windows"}.intersection(getattr(item, "fixturenames", ()))
    starts_ceph = item.path.name in ("test_ceph.py", "test_ceph_page.py", "test_ceph_pair.py")
    return bool(fixtures) or starts_ceph or item.nodeid.startswith("tests/kernel/")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """With `slow(after=N)`, the first N cases of a test are not slow.

    They still take longer than others, so they come first: no process waits for them at the end.
    """
    for item in filter(_is_external, items):
        item.add_marker("external")
    long = [item for item in items if item.get_closest_marker("slow") is not None]
    items[:] = [*long, *(item for item in items if item.get_closest_marker("slow") is None)]
    cases: Counter[str] = Counter()
    for item in long:
        mark = item.get_closest_marker("slow")
        assert mark is not None
        test = item.nodeid.partition("[")[0]
        cases[test] += 1
        if cases[test] <= mark.kwargs.get("after", 0):
            item.own_markers.remove(mark)
