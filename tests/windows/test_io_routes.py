"""Both I/O routes on Windows' own Python: on Windows, or under Wine."""

import asyncio
import random
from contextlib import ExitStack

import pytest

from pyiscsi_target.client.cdbs import read_16
from tests.server.test_io_model import BLOCK, BLOCKS, FIRST, NODES, Model, run_node
from tests.support.protocol.peer import Peer
from tests.support.servers.live import config_of, run_on_server_loop
from tests.windows.server import json_in, serving
from tests.windows.shell import run_inside

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

# Wine's calls are so slow that the budgets would move nearly all of them to threads.
SERVER = """
import functools, math, sys, threading
from pyiscsi_target.cli import main
from pyiscsi_target.storage.file.engine import batches, blocking_budget, miss_budget, windows_guard
from pyiscsi_target.storage.file.workers import Workers
from pyiscsi_target.windows import blocking
from pyiscsi_target.windows.files import OverlappedFile

blocking_budget.CREDIT_S = miss_budget.CREDIT_S = windows_guard.TRUST_S = math.inf
batches.CREDIT_S = math.inf
blocking.SHADOW_COPY_SERVICE = "no such service"
print_once = functools.cache(lambda line: sys.stderr.write(line))
transfer = OverlappedFile._transfer

def report_inline_calls(self, function, *arguments):
    if threading.current_thread() is threading.main_thread():
        print_once(f"{function.__name__} on the event loop\\n")
    return transfer(self, function, *arguments)

def report_batches(*arguments, run_batch=Workers.run_batch):
    print_once("a batch has run\\n")
    return run_batch(*arguments)

OverlappedFile._transfer = report_inline_calls
Workers.run_batch = report_batches
main()
"""

OBSTACLES = r"""
import os, stat, sys
from unittest.mock import patch
from pyiscsi_target.windows import blocking, files

file = files.OverlappedFile(os.open(sys.argv[1], os.O_RDWR | os.O_CREAT), writable=True)
fd = file.fd
assert files.attributes_of(fd) == os.fstat(fd).st_file_attributes
assert blocking.why_volume_blocks(fd) is None
with patch.object(files, "path_of", return_value=r"\\?\UNC\server\share\disk.img"):
    assert "local" in blocking.why_volume_blocks(fd)
for name in ("ReFS", "exFAT", "CSVFS"):
    with patch.object(files, "_volume", return_value=(name, 0)):
        assert (blocking.why_volume_blocks(fd) is None) == (name == "ReFS")

for attribute, word in (
    (stat.FILE_ATTRIBUTE_COMPRESSED, "compressed"),
    (stat.FILE_ATTRIBUTE_ENCRYPTED, "encrypted"),
    (stat.FILE_ATTRIBUTE_REPARSE_POINT, "deduplicated"),
):
    with patch.object(files, "attributes_of", return_value=attribute):
        assert word in blocking.why_file_blocks(fd)

def with_service(name):
    blocking.SHADOW_COPY_SERVICE = name
    blocking._why_volumes_may_freeze.cache_clear()
    return blocking.why_file_blocks(fd)

assert with_service("no such service") is None
assert "is running" in with_service("PlugPlay")
with patch.object(blocking.services, "service_state", return_value=1):  # SERVICE_STOPPED
    assert with_service("VSS") is None
with patch.object(blocking.services, "service_state", side_effect=OSError(0, "denied", None, 5)):
    assert "denied" in with_service("VSS")
"""

EVENTS = """
import gc, os, sys, threading
from unittest.mock import patch
from pyiscsi_target.windows import files

file = files.OverlappedFile(os.open(sys.argv[1], os.O_RDWR | os.O_CREAT), writable=True)
data = memoryview(bytearray(8))

def transfer():
    assert file.write(b"abc", 0) == 3
    assert file.read(data, 1) == 2 and data[:2] == b"bc"

def pending(handle, count, at):
    at.Internal = 0x103  # STATUS_PENDING
    return True

with (
    patch.object(files, "_create_event", wraps=files._create_event) as create,
    patch.object(files, "_result", wraps=files._result) as wait,
):
    for _ in range(3):
        transfer()
    assert create.call_count == 1
    assert file.read(data, 3) == 0
    thread = threading.Thread(target=transfer)
    thread.start()
    thread.join()
    assert create.call_count == 2
    assert sum(isinstance(one, files._Event) for one in gc.get_objects()) == 1

    def completed(handle, count, at):
        at.InternalHigh = 5
        return True

    wait.reset_mock()
    assert files._wait_for(completed, 0, at=files._at(0)) == (0, 5)
    assert not wait.called
    wait.side_effect = KeyboardInterrupt
    try:
        files._wait_for(pending, 0, at=files._at(0))
    except KeyboardInterrupt:
        wait.side_effect = None
    assert wait.called
    transfer()
    assert create.call_count == 3
"""


async def run_model(portal, model, image, commands):
    """Check the whole range, and then run commands, first concurrently and then one at a time."""
    source = random.Random(1)
    with ExitStack() as stack:
        peers = []
        for node in NODES:
            peer = stack.enter_context(await Peer.connect((portal.host, portal.port)))
            await peer.log_in(initiator=node)
            peers.append(await peer.ready())
        whole = await peers[0].command(read_16(FIRST, BLOCKS), read_bytes=BLOCKS * BLOCK)
        assert len(whole.data) == BLOCKS * BLOCK
        model.check(0, whole.data, next(model.clock))
        await asyncio.gather(*(run_node(peer, model, source, image, commands) for peer in peers))
        for _ in range(commands):
            await run_node(peers[0], model, source, image, 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["disk.vhdx", "disk.img", "disk.vhd"])
def test_both_routes_return_current_writes_even_after_a_kill(windows, tmp_path, name):
    model = Model()
    config = windows.path(tmp_path / "config.toml")
    for route, inline_calls in (("inline", {"ReadFile", "WriteFile"}), ("auto", set())):
        disk = {"path": name, "size": "16 MiB", "io_route": route}
        config_of(tmp_path, server={"web": False}, disks={"disk": disk})
        with serving(windows, config, program=("-c", SERVER)) as (server, portal):
            run_on_server_loop(run_model(portal, model, tmp_path / name, commands=150))
            server.kill()
        assert {call[1] for call in server.matches(r"(\w+) on the event loop")} == inline_calls
        assert bool(server.matches("a batch has run")) == (route == "auto")


def test_threads_reuse_their_events_and_wait_only_for_pending_calls(windows, tmp_path):
    done = run_inside(windows, "-c", EVENTS, windows.path(tmp_path / "disk.img"))
    assert (done.returncode, done.stdout) == (0, "")


def test_shares_slow_files_and_the_shadow_copy_service_are_detected(windows, tmp_path):
    done = run_inside(windows, "-c", OBSTACLES, windows.path(tmp_path / "disk.img"))
    assert done.returncode == 0, done.stdout


@pytest.mark.exhaustive
def test_route_of_a_served_disk_can_be_changed_and_applies_to_its_snapshots(windows, run, tmp_path):
    model = Model()
    image = tmp_path / "disk.vhdx"
    disk = {"path": image.name, "size": "16 MiB"}
    config_of(tmp_path, server={"web": False}, disks={"disk": disk})
    config = windows.path(tmp_path / "config.toml")
    with serving(windows, config, program=("-c", SERVER)) as (server, portal):
        for route in ("inline", "threads"):
            run("disk", "change", "disk", "--set", f"io_route={route}", "--config", config)
            run("disk", "snapshot", route, "disk", "--config", config)
            run_on_server_loop(run_model(portal, model, image, commands=50))
            [status] = json_in(run("status", config, "--json"))["disks"]
            assert status["io_route"] == route
        run("stop", config)
        assert server.wait() == 0
