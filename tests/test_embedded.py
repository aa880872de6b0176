"""`pyiscsi_target.serve`: a server in the caller's event loop or in a child process."""

import asyncio
import logging
import os
import signal
import sys
from collections import Counter

import pytest

from pyiscsi_target import StartError, serve
from pyiscsi_target.client import (
    CommandFailed,
    ConnectionLost,
    Initiator,
    Reservations,
    Session,
    parse_url,
)
from pyiscsi_target.client.cdbs import read_16
from pyiscsi_target.config.load import load_config
from pyiscsi_target.embedded import TARGET, _with_defaults
from pyiscsi_target.scsi.task import Status
from tests.support.system.process import run_tool

MIB = 1 << 20
BLOCK = b"written".ljust(512, b".")
NODE = Initiator("iqn.2026-11.lab.example:node1")


async def use(target, lun=0):
    """Register, and write one block. Return the size of the disk."""
    url = parse_url(target.urls[lun])
    async with Session.connect(url.portal, url.target) as session:
        await session.ready(lun)
        await Reservations(session, lun).register(0xA)
        await session.write(lun, 0, BLOCK)
        return (await session.capacity(lun)).size_bytes


def registered(target):
    """Return the number of registrations on each disk."""
    return [len(disk["registrations"]) for disk in target.reservations()]


@pytest.mark.slow
async def test_disks_are_served_during_the_block(tmp_path):
    image = tmp_path / "disk.img"
    async with serve("ram:", image, size="1 MiB") as target:
        assert await use(target, 1) == MIB
        assert registered(target) == [0, 1]
    assert image.read_bytes().startswith(BLOCK)
    with pytest.raises(ConnectionLost):
        await use(target)
    async with serve(image) as target:  # an existing image keeps its size
        assert await use(target) == MIB
    async with serve() as target:
        assert await use(target) == 1 << 30
    async with serve("error:1/1:ram:") as target:
        with pytest.raises(CommandFailed, match="MEDIUM ERROR"):
            await use(target)


@pytest.mark.slow
def test_serve_works_as_a_synchronous_context_manager(tmp_path):
    image = tmp_path / "disk.img"
    with serve("ram:", image, size=MIB) as target:
        assert asyncio.run(use(target, 1)) == MIB
        assert registered(target) == [0, 1]
        with (
            target.fault(error="medium", disk="disk1") as fault,
            pytest.raises(CommandFailed, match="MEDIUM"),
        ):
            asyncio.run(use(target, 1))
        assert asyncio.run(use(target, 1)) == MIB
        with pytest.raises(ValueError, match='no disk "disk2"'):
            target.fault(stall=True, disk="disk2")
    assert fault.commands == 1
    assert image.read_bytes().startswith(BLOCK)
    with pytest.raises(StartError, match="no such directory"), serve("/missing/disk.img"):
        raise AssertionError("it must not start")


@pytest.mark.slow
async def test_drop_closes_connections_and_allows_new_ones():
    async with serve() as target:
        url = parse_url(target.url)
        async with Session.connect(url.portal, url.target) as session:
            assert target.drop() == 1
            with pytest.raises(ConnectionLost):
                await session.ready(0)
        await use(target)


async def test_corrupt_affects_only_sessions_with_data_digests():
    async with serve() as target:
        url = parse_url(target.url)
        async with (
            Session.connect(url.portal, url.target, Initiator(data_digest=True)) as session,
            Session.connect(url.portal, url.target) as without_digests,
        ):
            await session.ready(0)
            assert target.corrupt() == 1
            with pytest.raises(ConnectionLost, match="the data digest is wrong"):
                await session.read(0, 0, 1)
            await without_digests.ready(0)
            await session.reconnect()
            await session.ready(0)
            assert await session.read(0, 0, 1) == bytes(512)


@pytest.mark.parametrize("name", ["node1", NODE.name])
async def test_freeze_stalls_only_the_given_initiator(name):
    async with serve() as target:
        url = parse_url(target.url)
        async with Session.connect(url.portal, url.target, NODE) as session:
            with target.freeze(name) as freeze:
                assert freeze.commands == 0
                answer = asyncio.create_task(session.capacity(0))
                await use(target)
                assert not answer.done()
                assert freeze.commands == 1
            with pytest.raises(CommandFailed, match="UNIT ATTENTION"):
                await answer
    assert freeze.commands == 1


async def test_name_that_can_match_no_initiator_is_rejected():
    async with serve() as target:
        calls = target.freeze, target.drop, target.corrupt
        for call in (*calls, lambda name: target.fault(stall=True, initiator=name)):
            for name in ("node1", "disks", "127.0.0.1", "iqn.2026-11.lab.example:*", ""):
                with pytest.raises(ValueError, match=r"is not known|must not be empty"):
                    call(name)
        with target.freeze(NODE.name):  # it may log in later
            pass
        with pytest.raises(ValueError, match="every"):
            target.fault(stall=True, every=0)


async def test_drop_and_corrupt_can_select_an_initiator():
    async with serve() as target:
        url = parse_url(target.url)
        async with (
            Session.connect(url.portal, url.target, NODE) as node,
            Session.connect(url.portal, url.target, Initiator(data_digest=True)) as other,
        ):
            assert target.corrupt("node1") == 0
            assert target.drop(initiator="node1") == 1
            assert target.drop(NODE.name) == 0
            await other.ready(0)
            with pytest.raises(ConnectionLost):
                await node.ready(0)


async def statuses_of_reads(session, luns):
    """Send one read to each of the LUNs at the same time, and return their statuses."""
    reads = [session.execute(lun, read_16(0, 1), read_length=512) for lun in luns]
    return [result.status for result in await asyncio.gather(*reads)]


@pytest.mark.parametrize("options", [{}, {"latency": "1ms"}, {"every": 3}])
async def test_fault_ends_after_exactly_its_number_of_concurrent_commands(options):
    async with serve("ram:", "ram:") as target:
        url = parse_url(target.url)
        async with Session.connect(url.portal, url.target) as session:
            await session.ready(0)
            await session.ready(1)
            fault = target.fault(error="busy", times=5, **options)
            statuses = await statuses_of_reads(session, [0, 1] * 12)
            assert Counter(statuses) == {Status.BUSY: 5, Status.GOOD: 19}
            assert fault.commands == 5
            assert target._ask("status")["faults"] == []


async def test_only_the_error_that_a_command_gets_counts_it():
    async with serve() as target:
        url = parse_url(target.url)
        async with Session.connect(url.portal, url.target) as session:
            await session.ready(0)
            first = target.fault(error="busy", times=2)
            slow = target.fault(latency="1ms")
            second = target.fault(error="task-set-full", times=1)
            statuses = await statuses_of_reads(session, [0] * 4)
            assert statuses == [Status.BUSY, Status.BUSY, Status.TASK_SET_FULL, Status.GOOD]
            assert (first.commands, second.commands, slow.commands) == (2, 1, 4)


async def test_fault_counts_its_commands_even_after_it_has_expired():
    async with serve() as target:
        with target.fault(latency="1ms", command="write", duration="60min") as fault:
            await use(target)
            assert fault.commands == 1
            await use(target)
            target._ask("clear_faults")  # as its timer would
            await use(target)
            assert fault.commands == 2
        assert target.fault(stall=True).commands == 0
        target._ask("clear_faults")
    assert fault.commands == 2


@pytest.mark.slow
async def test_serve_leaves_the_global_state_of_its_caller_unchanged(tmp_path, monkeypatch):
    """Several servers start concurrently, and leave only the image behind."""

    def state():
        umask = os.umask(0o022)
        os.umask(umask)
        root = logging.getLogger()
        signals = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
        return umask, signals, root.handlers[:], root.level, asyncio.all_tasks()

    async def serve_once(*paths):
        async with serve(*paths, size=MIB) as target:
            assert state()[:-1] == before[:-1]
            await use(target)

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    before = state()
    await asyncio.gather(serve_once(), serve_once(), serve_once(tmp_path / "disk.img"))
    assert state() == before
    assert os.listdir(tmp_path) == ["disk.img"]


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, 5, 50])
async def test_a_cancelled_block_unlocks_its_disks(tmp_path, rounds):
    """`rounds` of the event loop decide whether it is cancelled during startup or afterwards."""
    image = tmp_path / "disk.img"

    async def run():
        async with serve(image, size=MIB):
            await asyncio.Event().wait()

    running = asyncio.create_task(run())
    for _ in range(rounds):
        await asyncio.sleep(0)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    async with serve(image, size=MIB) as target:
        await use(target)


@pytest.mark.slow
async def test_a_config_file_is_served(tmp_path):
    config = tmp_path / "config.toml"
    config.write_text("""
        [disks.a]
        path = "a.img"
        size = "1 MiB"
        [targets."iqn.2026-11.example.test:a"]
        luns = { 3 = "a" }
        initiators = ["127.0.0.1"]
    """)
    async with serve(config) as target:
        assert target.url == f"iscsi://{target.portal}/iqn.2026-11.example.test:a/3"
    assert {*os.listdir(tmp_path)} == {"config.toml", "a.img"}  # the state is elsewhere


def test_a_server_with_a_fixed_port_keeps_its_state(tmp_path):
    """Hosts that reconnect must find their reservations."""
    path = tmp_path / "config.toml"
    path.write_text('[server]\nportals = ["127.0.0.1:3260"]')
    config = load_config(path)
    assert _with_defaults(config, tmp_path / "temporary") == config


@pytest.mark.parametrize(
    ("paths", "message"),
    [
        (["missing/disk.img"], "missing: no such directory"),
        (["missing.toml"], "missing.toml: cannot be read"),
        (["config.toml", "disk.img"], "either one config file or disk images"),
    ],
)
async def test_a_disk_that_cannot_be_served_is_an_error(paths, message):
    with pytest.raises(StartError, match=message):
        async with serve(*(f"/{path}" for path in paths)):
            raise AssertionError("it must not start")


@pytest.mark.slow
def test_server_exits_when_its_parent_is_killed(tmp_path):
    """`run_tool` returns only after both the program and the server have closed the output."""
    program = """if True:
        import os, signal, pyiscsi_target
        with pyiscsi_target.serve():
            os.kill(os.getpid(), signal.SIGKILL)
    """
    done = run_tool([sys.executable, "-c", program], env={"TMPDIR": str(tmp_path)}, check=False)
    assert done.returncode == -signal.SIGKILL
    assert not done.stderr
    assert not os.listdir(tmp_path)


@pytest.mark.slow
def test_pytest_loads_only_the_fixture():
    program = """if True:
        import sys, pyiscsi_target.pytest_plugin
        print(*[name for name in sys.modules if name.startswith("pyiscsi_target.")])
    """
    loaded = set(run_tool([sys.executable, "-c", program]).stdout.split())
    assert loaded - {"pyiscsi_target._version"} == {"pyiscsi_target.pytest_plugin"}


async def test_actions_create_disks_and_accept_paths_and_integers(tmp_path):
    image = tmp_path / "new.img"
    async with serve() as target:
        await asyncio.to_thread(target.do, "create-disk", name="logs", size="2 GiB")
        await asyncio.to_thread(target.do, "attach", image=image, size=MIB, lun=5)
        assert image.stat().st_size == MIB
        assert [disk["disk"] for disk in target.reservations()] == ["disk0", "logs", "new"]
        with target.fault(error="medium", lba=0, every=1), pytest.raises(CommandFailed):
            await use(target)


@pytest.mark.slow
def test_server_process_imports_nothing_from_the_current_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "secrets.py").write_text("raise SystemExit")
    with serve() as target:
        assert asyncio.run(use(target)) == 1024 * MIB


@pytest.mark.slow
def test_actions_attach_and_detach_disks_while_serving(tmp_path):
    """This works with a server in a child process and in the event loop."""
    image = tmp_path / "new.img"

    def change(target):
        planned = target.do("attach", disk=str(image), size="1 MiB", dry_run=True)
        assert [one["what"] for one in planned["changes"]] == ["disk new", f"target {TARGET}"]
        assert not image.exists()
        line, _ = target.do("attach", disk=str(image), size="1 MiB")["lines"]
        assert "as LUN 1" in line
        assert image.exists()
        with pytest.raises(ValueError, match="is already mapped"):
            target.do("attach", disk="new")
        with pytest.raises(ValueError, match="disk: is required"):
            target.do("detach")
        target.do("detach", disk="new")
        image.unlink()

    async def in_the_loop():
        async with serve() as target:
            with pytest.raises(ValueError, match="to_thread"):
                target.do("detach", disk="disk0")
            await asyncio.to_thread(change, target)

    with serve() as target:
        change(target)
    asyncio.run(in_the_loop())


@pytest.mark.exhaustive
def test_fixture_works_if_each_test_deletes_its_working_directory(tmp_path):
    (tmp_path / "test_deleting.py").write_text("""if True:
        import contextlib, tempfile, pytest

        @pytest.mark.parametrize("number", range(2))
        def test_deleting(request, number):
            with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
                assert request.getfixturevalue("iscsi_target").url
    """)
    assert "2 passed" in run_tool([sys.executable, "-m", "pytest", tmp_path]).stdout
