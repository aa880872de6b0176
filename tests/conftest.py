"""The test tiers, the event loop, missing tools, and the fixtures that all directories share."""

import gc
import math
import os
import signal
import socket
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import settings

from pyiscsi_target import log
from pyiscsi_target.server.transport import liveness
from pyiscsi_target.storage.file.engine import (
    blocking_budget,
    calls,
    device_queue,
    direct_io,
    late_completions,
    miss_budget,
    request_queue,
)
from pyiscsi_target.storage.file.freeze import probe
from pyiscsi_target.util.event_loop import PollingEventLoop
from scripts.deletion import delete_tree
from tests.support.ceph.cluster import running_ceph
from tests.support.frontends.advice import checking_advice
from tests.support.surroundings.fixed_machine import fix_machine
from tests.support.system.capabilities import CANNOT, HOLES
from tests.support.system.clock import SteadyClock
from tests.support.system.io_engines import ENGINES
from tests.support.system.process import NO_HISTORY, NOT_INSTALLED
from tests.support.system.temporary_space import allocated_bytes, unmount_all
from tests.support.system.tuning import tune_process

QUICK_TIER = "not slow and not hosts"
# With eight processes, the most that `make test` starts, the files of a run stay below 2 GB.
QUICK_TEST_SPACE_BYTES = 200 << 20
_IS_DEFAULT_TIER = pytest.StashKey[bool]()
_WAS_SKIPPED = pytest.StashKey[bool]()

settings.register_profile("quick", deadline=None, max_examples=25)
settings.register_profile("thorough", deadline=None)  # the tests assert no timings

CliRunner.invoke = checking_advice(CliRunner.invoke)


def pytest_addoption(parser):
    parser.addoption(
        "--require-tools",
        action="store_true",
        help="fail a test that lacks a tool or the git history, or, as root, a capability",
    )
    parser.addoption(
        "--list-skipped",
        type=Path,
        metavar="FILE",
        help="write the tests that lack a capability to a file, which `pytest @FILE` runs",
    )


def _has_no_selection(config):
    has_paths = config.args_source is config.ArgsSource.ARGS
    is_rerun = config.getoption("lf", default=False)
    return not (has_paths or is_rerun or config.option.markexpr or config.option.keyword)


def pytest_configure(config):
    if _has_no_selection(config):
        config.option.markexpr = QUICK_TIER
        config.stash[_IS_DEFAULT_TIER] = True
    tune_process()
    # A shell's background job ignores Ctrl-C, and so would the commands that the tests interrupt.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # The same applies to `nohup` and SIGHUP. Unlike SIG_IGN, a handler is not inherited.
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda number, frame: None)
    is_quick = any(f"not {name}" in config.option.markexpr for name in ("slow", "exhaustive"))
    settings.load_profile("quick" if is_quick else "thorough")


@pytest.hookimpl(trylast=True)
def pytest_sessionstart(session):
    """Unlike pytest's header, this line also appears with `--quiet`."""
    if session.config.stash.get(_IS_DEFAULT_TIER, False):
        session.config.get_terminal_writer().line(
            "Running only the quick tier, as `make test` does. For other tests, give a path, -m or"
            " -k, or run `make test-all`."
        )


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Pause the garbage collector, which would scan the growing list of tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_asyncio_loop_factories():
    """Run async tests on the server's own event loop."""
    return {"server": PollingEventLoop}


@pytest.fixture(autouse=True, scope="session")
def _fixed_machine(tmp_path_factory):
    fix_machine(home=tmp_path_factory.mktemp("home"))


@pytest.fixture(autouse=True, scope="module")
def _freeze_earlier_objects():
    """Exclude the collected tests, and the reports and caches of earlier ones, from `gc.collect`.

    The checks for leaks call it after every server, and would take longer with every test.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def _unmount_after_shared_fixtures(tmp_path_factory):
    yield
    unmount_all(tmp_path_factory.getbasetemp())


@pytest.fixture(autouse=True)
def monitoring_bugs():
    """Fail a test in which `never_raises` has caught an error, unless the test clears this set."""
    log._logged_bugs.clear()
    yield log._logged_bugs
    assert not log._logged_bugs


@pytest.fixture
def tmp_path(tmp_path, request):
    """pytest's fixture, which also limits the files that a test of `make test` may leave."""
    yield tmp_path
    unmount_all(tmp_path)
    if request.node.stash.get(_WAS_SKIPPED, False):  # pytest would keep them, as after a failure
        delete_tree(tmp_path, ignore_errors=True)
    elif request.node.get_closest_marker("slow") is None:
        # Without holes, a sparse file counts with its whole length.
        assert allocated_bytes(tmp_path) <= QUICK_TEST_SPACE_BYTES or not HOLES.is_available


@pytest.fixture(params=ENGINES, ids=lambda engine: engine.name)
def io_engine(request, monkeypatch):
    """Run the test on each I/O engine. Start server processes with `io_engine.command`."""
    with request.param.selected():
        yield request.param
        monkeypatch.undo()  # later, it would restore the values of this engine


@pytest.fixture
def quiet_machine(monkeypatch):
    """Keep other programs from deciding whether a call runs inline.

    A call uses a thread while they keep the device busy, or after one of them has opened `/`.
    """
    monkeypatch.setattr(device_queue, "_count_in_flight", lambda path: 0)
    monkeypatch.setattr(device_queue, "_queues", type(device_queue._queues)())
    monkeypatch.setattr(probe, "_hints", SimpleNamespace(watch=lambda fd: False))


@pytest.fixture
def fast_drive(monkeypatch):
    """Keep the latency of a busy machine from moving requests to threads or to group commit."""
    monkeypatch.setattr(blocking_budget, "CREDIT_S", 60.0)
    monkeypatch.setattr(direct_io, "STALL_S", 60.0)
    monkeypatch.setattr(late_completions, "LATE_S", 60.0)
    monkeypatch.setattr(miss_budget, "CREDIT_S", 60.0)
    monkeypatch.setattr(request_queue, "SLOW_S", 60.0)


@pytest.fixture
async def steady_clock():
    """Keep the delays of a busy machine from counting against the event loop's time limits."""
    with pytest.MonkeyPatch.context() as patch:
        yield SteadyClock(patch)


@pytest.fixture
def recent_kernel(monkeypatch):
    """Keep the kernel's version from ruling out RWF_DSYNC. gVisor reports Linux 4.4."""
    monkeypatch.setattr(calls, "linux_version", lambda: (6, 1))


@pytest.fixture
def no_name_server(monkeypatch):
    """Resolve only numeric addresses, because a real name server may hang, or answer any name."""
    resolve = socket.getaddrinfo

    def numeric_only(host, port, family=0, type=0, proto=0, flags=0):
        return resolve(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", numeric_only)


@pytest.fixture(scope="session")
def ceph(tmp_path_factory):
    """A Ceph cluster that all tests share. One that stops or fills it starts its own."""
    with running_ceph(tmp_path_factory.mktemp("ceph")) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def _ignore_pauses_for_external_tools(request):
    """A tool such as `rbd` can block the event loop that a test shares with its server for seconds.

    The server would detect a pause, and answer the next write with a unit attention.
    """
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("external"):
            patch.setattr(liveness, "PATH_TIMEOUT_S", math.inf)
        yield


# Tiers


def _is_external(item):
    """Return True if the test depends on a guest, a browser, Wine or Ceph."""
    external = {"browser", "ceph", "windows", "fresh_windows", "windows_zip"}
    fixtures = external.intersection(getattr(item, "fixturenames", ()))
    is_marked = item.get_closest_marker("external") is not None
    return bool(fixtures) or is_marked or item.nodeid.startswith("tests/kernel/")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Assign each test to its tier.

    Long tests are moved to the front, so that no worker waits for them at the end.
    """
    cases = Counter()
    for item in items:
        test = item.nodeid.partition("[")[0]
        cases[test] += 1
        markers = {mark.name for mark in item.iter_markers()}
        for name in ("slow", "exhaustive"):
            mark = item.get_closest_marker(name)
            if mark is not None and cases[test] <= mark.kwargs.get("after", 0):
                item.own_markers.remove(mark)
        if is_external := _is_external(item):
            item.add_marker("external")
        is_only_exhaustive = "exhaustive" in markers and "slow" not in markers
        if (is_external or is_only_exhaustive) and "hosts" not in markers:
            item.add_marker("slow")
    items.sort(key=lambda item: (item.get_closest_marker("slow") is None, item.path.parts))


# Skipped tests


def pytest_runtest_setup(item):
    for marker in item.iter_markers("needs"):
        for capability in marker.args:
            capability.require()


def _skip_reason(report):
    return report.longrepr[2].removeprefix("Skipped: ")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    is_skipped = report.skipped and not hasattr(report, "wasxfail")
    if is_skipped:
        item.stash[_WAS_SKIPPED] = True
    if is_skipped and item.config.option.require_tools:
        reason = _skip_reason(report)
        if reason.endswith(NOT_INSTALLED):
            report.outcome, report.longrepr = "failed", f"{reason}: see scripts/install-test-tools"
        elif reason == NO_HISTORY:
            report.outcome, report.longrepr = "failed", reason
        elif reason.startswith(CANNOT) and os.name == "posix" and os.geteuid() == 0:
            # Otherwise, a broken probe would go unnoticed. Other users never have all capabilities.
            report.outcome, report.longrepr = "failed", f"{reason}, which --require-tools demands"
    return report


def pytest_terminal_summary(terminalreporter, config):
    """List why tests were skipped, one line for each reason."""
    skipped = terminalreporter.stats.get("skipped", ())
    reasons = Counter(map(_skip_reason, skipped))
    if reasons:
        terminalreporter.section("skipped")
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count:5}  {reason}")
    is_worker = hasattr(config, "workerinput")
    if config.option.list_skipped and not is_worker:
        tests = [report.nodeid for report in skipped if _skip_reason(report).startswith(CANNOT)]
        config.option.list_skipped.write_text("\n".join(sorted(tests)), encoding="utf-8")
