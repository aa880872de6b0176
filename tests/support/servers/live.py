"""Run a server in the test's event loop, where the test can inspect it.

At the end, `serving` checks that the server has leaked nothing and logged no error.
"""

import asyncio
import contextlib
import gc
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from pyiscsi_target.app import Application
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.model import Config
from pyiscsi_target.scsi.scheduling.slow_path import Reason
from pyiscsi_target.scsi.stale_hosts import Cause
from pyiscsi_target.storage.base import BackingStore, Buffer
from pyiscsi_target.storage.filters import FilterStore
from pyiscsi_target.util.event_loop import PollingEventLoop
from tests.support.protocol.peer import PATIENCE_S, Address, Peer
from tests.support.servers.server import TARGET, toml_document

MIB = 1 << 20
STOP_AFTER_FAILURE_S = 2 * PATIENCE_S  # the server first waits for initiators to log out


def run_on_server_loop(main: Coroutine[Any, Any, Any]) -> Any:
    """Like `asyncio.run`, but with the server's event loop, which async tests get automatically."""
    with asyncio.Runner(loop_factory=PollingEventLoop) as runner:
        return runner.run(main)


def config_of(
    directory: Path,
    *,
    server: Mapping[str, Any] | None = None,
    disks: Mapping[str, Mapping[str, Any]] | None = None,
    targets: Mapping[str, Mapping[str, Any]] | None = None,
) -> Config:
    """Write a config file and load it. By default, it has one open target with one disk."""
    disks = {"disk": {"path": "disk.img", "size": 64 * MIB}} if disks is None else disks
    targets = {TARGET: {}} if targets is None else targets
    tables: dict[str, Mapping[str, Any]] = {
        "server": {"portals": ["127.0.0.1:0"], "drain_timeout_s": PATIENCE_S, **(server or {})}
    }
    tables.update({f"disks.{name}": disk for name, disk in disks.items()})
    for name, target in targets.items():
        luns = dict(enumerate(disks))
        tables[f'targets."{name}"'] = {"luns": luns, "initiators": ["*"], **target}
    path = directory / "config.toml"
    path.write_text(toml_document(tables), encoding="utf-8")
    return load_config(path)


class HeldStore(FilterStore):
    """Reads and writes at or after `held_from` wait for `gate`, and are listed in `begun`."""

    def __init__(self, inner: BackingStore, held_from: int) -> None:
        super().__init__(inner)
        self.held_from = held_from
        self.gate = asyncio.Event()
        self.begun: asyncio.Queue[tuple[str, int]] = asyncio.Queue()

    def _is_held(self, offset_bytes: int) -> bool:
        return offset_bytes >= self.held_from and not self.gate.is_set()

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        return not self._is_held(offset_bytes) and super().read_now(offset_bytes, into)

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return not self._is_held(offset_bytes) and super().write_now(offset_bytes, data)

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        await self._wait("read", offset_bytes)
        await super().read(offset_bytes, into)

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await self._wait("write", offset_bytes)
        await super().write(offset_bytes, data, durable=durable)

    async def _wait(self, operation: str, offset_bytes: int) -> None:
        if self._is_held(offset_bytes):
            self.begun.put_nowait((operation, offset_bytes))
            await self.gate.wait()


class _Records(logging.Handler):
    """Keeps the log records of all levels."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)


@contextlib.contextmanager
def recording() -> Iterator[list[logging.LogRecord]]:
    """Collect everything that is logged during the block, at every level."""
    root, handler = logging.getLogger(), _Records()
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.DEBUG)
    try:
        yield handler.records
    finally:
        root.removeHandler(handler)
        root.setLevel(level)


class Live:
    """A running server and its peers."""

    def __init__(self, app: Application, records: list[logging.LogRecord]) -> None:
        self.app = app
        self.records = records
        self.peers: list[Peer] = []
        self.allowed_error: str | None = None  # a prefix of errors that may be logged
        self.faults: list[dict[str, Any]] = []  # calls of the event loop's exception handler
        self._held_stores: list[HeldStore] = []
        self._is_draining = False
        self._drained = asyncio.Event()

    def address(self, portal: int = 0) -> Address:
        endpoint = self.app.running.portals[portal].endpoint
        return endpoint.host, endpoint.port

    async def connect(self, **more: Any) -> Peer:
        address = more.pop("address", None) or self.address()
        peer = await Peer.connect(address, **more)
        self.peers.append(peer)
        return peer

    async def log_in(self, target: str | None = TARGET, **more: Any) -> Peer:
        """Log in, and clear the unit attentions of LUN 0."""
        options = {key: more.pop(key) for key in ("address", "source") if key in more}
        peer = await (await self.connect(**options)).log_in(target, **more)
        return await peer.ready() if target is not None else peer

    @contextlib.asynccontextmanager
    async def responding(self) -> AsyncIterator[None]:
        """Let all open peers answer pings during the block. See `Peer.responding`."""
        async with contextlib.AsyncExitStack() as stack:
            for peer in self.peers:
                if peer.socket.fileno() >= 0:
                    await stack.enter_async_context(peer.responding())
            yield

    def hold(self, disk: str = "disk", held_from: int = 0) -> HeldStore:
        """Make the reads and writes of a disk wait, at most until the end of `serving`."""
        unit = self.app._units[disk]
        store = HeldStore(unit.store, held_from)
        unit.store = store
        self._held_stores.append(store)
        return store

    async def record_writers(self) -> None:
        """Record the connected hosts as writers. Until then, their writes are written through."""
        for unit in self.app._units.values():
            for nexus in unit.attentions.nexuses:
                unit.stale_hosts.may_cache(nexus)
        await self.app._disks.hosts.save()
        for unit in self.app._units.values():
            for nexus in unit.attentions.nexuses:  # or its next write would take the slow path
                assert unit.stale_hosts.may_cache(nexus)

    def make_stale(self, *hosts: str) -> None:
        """Make hosts stale on every disk, as if they had been away during a restore."""
        for unit in self.app._units.values():
            unit.stale_hosts.mark(hosts, Cause.CONTENT_REPLACED, unit.attentions.nexuses)

    def exhaust_memory(self) -> None:
        """Exhaust the memory budget, so that connections must take turns exceeding it."""
        self.app.connections.memory.free_length = 0

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the fields of each log line of this event."""
        return [
            getattr(record, "event_fields", {})
            for record in self.records
            if record.getMessage() == name
        ]

    async def until(self, condition: Callable[[], bool]) -> None:
        """Let the server run until the condition is true."""
        async with asyncio.timeout(PATIENCE_S):
            while not condition():  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0)

    async def drain(self) -> None:
        self._is_draining = True
        try:
            await self.app.drain()
        finally:
            self._drained.set()

    async def close(self) -> None:
        """Close the peers, release the held disks, and wait until the server has stopped."""
        for peer in self.peers:
            peer.close()
        for store in self._held_stores:
            store.gate.set()
        if not self._is_draining:
            await self.drain()
        await self._drained.wait()

    async def close_after(self, failure: BaseException) -> None:
        """Like `close`, but neither hang nor raise, which would hide the failure of the test."""
        try:
            async with asyncio.timeout(STOP_AFTER_FAILURE_S):
                await self.close()
        except Exception as error:
            failure.add_note(f"Afterwards, the server did not stop: {error!r}")

    def assert_no_errors(self) -> None:
        """Check that the server logged no error."""
        gc.collect()  # reports exceptions that nobody retrieved
        assert not self.faults, self.faults
        errors = {r.getMessage() for r in self.records if r.levelno >= logging.ERROR}
        if self.allowed_error is not None:
            errors = {error for error in errors if not error.startswith(self.allowed_error)}
        assert not errors, errors

    def assert_no_leaks(self) -> None:
        """Check that connections and sessions have released all their resources."""
        app = self.app
        assert not app.connections.open
        assert not app.connections.limits._by_address
        assert not app.connections.sessions.by_key
        assert not app.connections.sessions.by_tsih
        for device in app.running.devices.values():
            assert not device._attached
        for unit in app._units.values():
            assert not unit.tasks.unfinished
            assert {reason for reason, _ in unit.slow_path} <= {Reason.NOT_READY}
            assert not unit.ranges.locks
            assert unit.reserved_by is None


@contextlib.asynccontextmanager
async def serving(config: Config, directory: Path) -> AsyncIterator[Live]:
    """Run a server during the block. At the end, close its peers, stop it and check it."""
    assert isinstance(asyncio.get_running_loop(), PollingEventLoop), "use `run_on_server_loop`"
    with recording() as records:
        app = Application(config, directory, directory / "config.toml")
        live = Live(app, records)
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: live.faults.append(context))
        await app.start()
        try:
            yield live
        except BaseException as failure:
            await live.close_after(failure)
            raise
        else:
            await live.close()
        finally:
            loop.set_exception_handler(None)
        live.assert_no_errors()
        live.assert_no_leaks()
