"""The composition root: starts, runs and drains the server."""

import asyncio
import gc
import logging
import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from socket import gethostname

from . import __version__
from .admin.control import ControlError, Json
from .admin.control.dispatcher import Dispatcher, Handler
from .admin.control.requests import (
    ConnectionsRequest,
    InitiatorChangeRequest,
    MoveRequest,
    ReloadRequest,
    Request,
)
from .admin.control.schema import ReservationReport
from .admin.control.server import ControlServer
from .admin.handlers.connect_commands import answer_connect
from .admin.handlers.disks import operator_requests, report_of
from .admin.handlers.faults import ActiveFaults
from .admin.handlers.reload import answer_reload
from .admin.jobs.scheduler import Scheduler
from .admin.monitoring.last_backups import LastBackups
from .admin.monitoring.lost_writes import LostWrites
from .admin.monitoring.metrics import Sources, answer_metrics, sample_loop_lag
from .admin.monitoring.overview import Overview, overview_of
from .admin.monitoring.recent_events import RecentEvents
from .admin.monitoring.server_status import ServerStatus
from .backup.offline_lock import preempting_offline_backup
from .config.gateways import NO_GATEWAY, own_gateway
from .config.iscsi_names import normalise
from .config.load import ConfigError, load_config
from .config.model import Config
from .disks.file_checks import has_no_images
from .disks.operation_locks import EVERYTHING
from .disks.served import ServedDisks
from .disks.state_router import StateRouter, cluster_of
from .disks.watch import DiskWatch
from .log import log_event
from .pair.controller import CannotMove, FailoverController
from .pair.gateway import Gateway
from .pair.rules import POLL_INTERVAL_S
from .server.close_reason import CloseReason
from .server.connections import Connections
from .server.identity.clone_detection import warn_of_copy
from .server.identity.port_numbers import portal_tags
from .server.portal import PortalError, Portals
from .server.reload.deferred_targets import DeferredTargets, serve_available
from .server.reload.reloader import PortAndLunIds, Reloader
from .server.running_config import RunningConfig
from .state.owned_object import OwnedByOther, Owner, Server
from .state.pools import OwnedObjects
from .state.store import DamagedState, StateError, StateStore, require_state_dir
from .util.tasks import BackgroundTasks, periodically
from .util.threads import run_in_thread

LOGOUT_GRACE_S = 1.0  # for initiators to read the notice that their connection is closing
LEAVE_TIMEOUT_S = 5.0  # for releasing the pools of an unresponsive Ceph cluster
CHECK_S = 5.0  # between checks that other servers can see who owns the Ceph disks
PONG_S = 5.0  # for a ping response; after that, the other gateway may take over the disks
ANSWER_S = 0.2  # for a control response to be delivered before the server restarts
REPEAT_S = 0.5  # `timeout` and closing terminals signal twice; within this time, count it once

_HANGUP: signal.Signals | None = getattr(signal, "SIGHUP", None)  # not on Windows
_BREAK: signal.Signals | None = getattr(signal, "SIGBREAK", None)  # only on Windows: Ctrl-Break
_STOP_SIGNALS = tuple(filter(None, (signal.SIGTERM, signal.SIGINT, _HANGUP, _BREAK)))

_DAMAGED_HINT = (
    "; restore its files from a backup. If you delete them instead, the disks may get new WWNs"
)

_log = logging.getLogger(__name__)


class StartError(Exception):
    """The server cannot start. The message gives the reason."""


class StoppedWhileStarting(StartError):
    """`stop` was called before the server had opened its ports."""


class Application:
    """A server from `start` to `drain`. One event loop owns all of its state."""

    connections: Connections  # from `start` on
    status: ServerStatus  # from `start` on
    _backups: LastBackups  # from `start` on
    _lost_writes: LostWrites  # from `start` on

    def __init__(self, config: Config, base_dir: Path, file: Path | None = None) -> None:
        """Missing directories are created only inside `base_dir`.

        `file` is the config file that a reload reads. Without it, reloading is not available.

        `handlers` maps control requests to their handlers, and callers may add to it.
        """
        self._base_dir = base_dir
        self._stop = asyncio.Event()
        self._stopped_at_s = 0.0
        self._skip_wait = asyncio.Event()  # set by a second signal: do not wait for initiators
        self._disks = ServedDisks(base_dir)
        self._units = self._disks.units
        self.running = RunningConfig(config, self._units)
        self._state: StateRouter | None = None
        self._must_restart = False  # set when another server has taken over the Ceph disks
        self._failover: FailoverController | None = None  # set in a gateway pair
        self._pools: OwnedObjects | None = None  # the Ceph objects behind `_state`
        self._portals = Portals()
        self._events = RecentEvents()
        self.faults = ActiveFaults(self._units, lambda name: self.connections.freeze(name))
        self._file = file
        self._reload_pending = False  # a reload requested by a signal is pending
        self._schedule = Scheduler(lambda: self.running.config, file, self._is_active)
        self.handlers = self._handlers()
        dispatcher = Dispatcher(self.handlers, self._disks.locks, self._require_active)
        self._control = ControlServer(config.server.state_dir, dispatcher)
        self._background = BackgroundTasks()

    def _handlers(self) -> dict[str, Handler]:
        """Return the control requests' handlers. The lambdas refer to what `start` creates."""
        handlers: dict[str, Handler] = {
            **operator_requests(self._disks, self.running.denied_logins),
            **self.faults.handlers(),
            "backup_ended": lambda request: self._backups.answer(
                request.model_dump(exclude_unset=True)
            ),
            "backup_began": lambda request: self._backups.answer_began(request),
            "run_backup_job": lambda request: self._schedule.run_now(
                request.name, wait=request.wait, dry_run=request.dry_run
            ),
            "cancel_backup_job": lambda request: self._schedule.cancel(
                request.name, dry_run=request.dry_run
            ),
            "check_destination": lambda request: self._schedule.check_destination(request.folder),
            "connect": partial(answer_connect, self.running),
            "corrupt": self._corrupt,
            "dismiss_denied_login": self._dismiss_denied_login,
            "drop": self._drop,
            "move": self._move,
            "stop": self._answer_stop,
            "events": self._events.answer,
            "metrics": lambda request: answer_metrics(self._metric_sources, request),
            "history": lambda request: self.status.answer_history(request),
            "live": lambda request: self.status.answer_live(request),
            "status": lambda request: self.status.answer(request),
            "test_message": lambda request: self.status.problems.notifier.answer_test(request),
            "writes_checked": lambda request: self._lost_writes.answer_checked(request),
        }
        if self._file is not None:
            handlers["reload"] = partial(self._reload, self._file)
            handlers["running_config"] = self._running_config
        return handlers

    async def _running_config(self, request: Request) -> Json:
        """Return the text of the config that is being served, which the file may no longer have."""
        return {"text": self.running.config.source.text}

    # Start

    async def start(self, *, require_disks: bool = False) -> None:
        """Open the disks and accept connections. Raises StartError, with everything closed.

        With `require_disks`, a disk that is not ready is an error. The ports are opened last, so
        that no initiator or health check reaches a server that then fails to start.

        A gateway starts as the standby, and redirects initiators until it takes over the disks.
        """
        self._events.start()
        try:
            self._failover = self._join_pair()
            async with self._disks.locks.hold(EVERYTHING, "starting"):
                config = self.running.config
                async with preempting_offline_backup(config.server.state_dir):
                    state = self._open_state()
                why_deferred = None if self._failover is not None else await self._open_disks(state)
                await self._portals.wait_for_tentative(config.server.portals)
                self._backups = await run_in_thread(partial(LastBackups, state.local))
                self._lost_writes = await run_in_thread(
                    partial(LostWrites, state.local, self._disks)
                )
                # Do not await from here on: once the port is open, a login must succeed.
                self._begin_serving(state, require_disks=require_disks)
        except (StartError, StateError, PortalError) as error:
            self._portals.close()
            await self._close_disks()
            self._events.stop()
            if isinstance(error, StartError):
                raise
            hint = _DAMAGED_HINT if isinstance(error, DamagedState) else ""
            raise StartError(f"{error}{hint}") from error
        self._start_monitoring()
        await self._schedule.start(state.local)
        await self._start_control()
        self._background.start(self.connections.watch())
        self._background.start(self._portals.watch())
        self._background.start(warn_of_copy(state.local, self.running.config))
        self._background.start(DiskWatch(self._disks).run())
        if self._failover is not None:
            self._background.start(self._failover.run())
        self._retry_deferred(config, why_deferred)
        check_s = CHECK_S if self._failover is None else POLL_INTERVAL_S
        self._background.start(periodically(self._check_pools, check_s))
        self.connections.warn_of_few_descriptors()
        log_event(
            _log,
            logging.INFO,
            "ready",
            version=__version__,
            targets=len(self.running.config.targets),
            disks=len(self._units),
            disks_not_ready=len(self.disks_not_ready()),
        )

    def _start_monitoring(self) -> None:
        """Set up the status, the alerts and the metrics."""
        self.status = ServerStatus(
            self.running, self.connections, self._disks, self._events, self.faults, self._file
        )
        self.status.problems.portals = self._portals
        self.status.problems.backups = self._backups
        self.status.problems.of_initiators.lost_writes = self._lost_writes
        self._background.start(self._lost_writes.run())
        if self._failover is not None:
            self.status.problems.gateway = self._failover.gateway
        self._metric_sources = Sources(
            self.running,
            self.connections,
            self._disks,
            self.faults,
            self.status.problems,
            self.status.loop_lag,
        )
        self._background.start(sample_loop_lag(self.status.measure))
        self._background.start(self.status.problems.notifier.run())
        self.status.backup_jobs = self._schedule.report
        self.status.problems.with_jobs = self._schedule.problems

    def _join_pair(self) -> FailoverController | None:
        """Return the failover controller if the config defines gateways. Raises StateError."""
        config = self.running.config
        if not config.gateways:
            return None
        name = own_gateway(config.gateways)
        if name is None:
            raise StateError(NO_GATEWAY)
        return FailoverController(Gateway(config, name, cluster_of(config.server)), self)

    async def _open_disks(self, state: StateRouter) -> str | None:
        """Open the disks. Returns why some Ceph disks are deferred, or None. Raises StateError."""

        async def open_disks(config: Config) -> None:
            await self._disks.open(config, state)
            self.running.config = config

        return await serve_available(self.running.config, open_disks)

    def _retry_deferred(self, config: Config, reason: str | None) -> None:
        """If targets were deferred, keep retrying them in the background."""
        if reason is not None:
            self.status.problems.late = DeferredTargets(config, reason, self._reloader)
            self._background.start(self.status.problems.late.run())

    def _open_state(self) -> StateRouter:
        config = self.running.config
        state_dir = config.server.state_dir
        is_first_start = has_no_images(config, self._base_dir)
        require_state_dir(state_dir, self._base_dir, is_first_start=is_first_start)
        self._state = StateRouter(StateStore(state_dir), self._take_pools())
        return self._state

    def _take_pools(self, silent: Owner | None = None) -> OwnedObjects:
        """Return the state of the Ceph disks. `silent` is an unresponsive owner to replace."""
        config, loop = self.running.config, asyncio.get_running_loop()
        portals = tuple(map(str, config.server.portals))

        def on_lost(reason: str) -> None:
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(self.give_up, reason)

        if self._failover is None:
            server = Server(gethostname(), portals, on_lost)
        else:
            gateway = self._failover.gateway
            server = Server(gateway.name, portals, on_lost, gateway.answer)
        address = None if silent is None else silent.address
        self._pools = OwnedObjects(cluster_of(config.server), server, address)
        return self._pools

    def _begin_serving(self, state: StateRouter, *, require_disks: bool) -> None:
        """Make the last checks, then listen. Raises StartError, StateError and PortalError."""
        if self._stop.is_set() and not self._must_restart:
            raise StoppedWhileStarting("the server was stopped while it was starting")
        if require_disks and (missing := self.disks_not_ready()):
            raise StartError("; ".join(f'disk "{name}": {why}' for name, why in missing.items()))
        if self._failover is not None:
            self._listen(portal_tags(self.running.config, state))
            return
        ids = PortAndLunIds.of(self.running.config, state)
        self._listen(ids.tags)
        self._serve(ids)

    def _listen(self, tags: Sequence[int]) -> None:
        endpoints = self.running.config.server.portals
        self._portals.prepare(endpoints)
        self.connections = Connections(self.running)
        self.running.portals = self._portals.change(endpoints, tags, self.connections.accept)

    def _serve(self, numbers: PortAndLunIds) -> None:
        running = self.running
        running.change(running.config, running.portals, numbers.ports, numbers.luns)

    async def _start_control(self) -> None:
        try:
            await self._control.start()
        except OSError as error:  # serve the disks anyway
            log_event(
                _log,
                logging.WARNING,
                "no_control_socket",
                reason=error.strerror or error,
                hint="commands such as status and reload will not work",
            )

    # For a gateway (`pair.controller.ServerOfDisks`)

    async def take_disks(self, silent: Owner | None) -> None:
        """Take ownership of the disks, and serve them. Raises StateError."""
        assert self._state is not None
        config = self.running.config
        async with self._disks.locks.hold(EVERYTHING, "taking over the disks"):
            self._state = state = StateRouter(self._state.local, self._take_pools(silent))
            try:
                why_deferred = await self._open_disks(state)
                numbers = await run_in_thread(partial(PortAndLunIds.of, self.running.config, state))
                await run_in_thread(self._remember_config)
            except OwnedByOther:
                await run_in_thread(state.leave_pools)
                raise
            self._serve(numbers)
            # Deferred until this gateway is active, which releases all waiting logins.
            asyncio.get_running_loop().call_soon(self._retry_deferred, config, why_deferred)

    async def leave_disks(self, successor: str) -> None:
        """Close the disks after their last write, and hand them over to the successor."""
        async with self._disks.locks.hold(EVERYTHING, "handing over the disks"):
            await self._disks.close()
            if self._state is not None:
                await run_in_thread(partial(self._state.leave_pools, successor))

    def give_up(self, reason: str) -> None:
        """Drop all initiators, even waiting ones, because another server now owns the disks."""
        if not self._must_restart:
            log_event(_log, logging.ERROR, "replaced", reason=reason)
            self.disconnect_initiators("replaced")
            self.restart()

    def disconnect_initiators(self, reason: str) -> None:
        """Close all connections, and stop accepting new ones."""
        if self._failover is not None:
            self._failover.gateway.is_leaving = True
        self._portals.close()
        for connection in list(self.connections.open):
            connection.close(reason)

    def restart(self) -> None:
        self._must_restart = True
        self._stop.set()

    def responding_initiators(self) -> dict[str, bool]:
        """Return whether each logged-in initiator is responsive, by initiator name."""
        silence_limit_s = self.running.config.server.ping_interval_s + PONG_S
        reached: dict[str, bool] = {}
        for session in self.connections.sessions.by_tsih.values():
            if session.nexus is not None:
                name = session.login_result.initiator_name
                answers = session.connection.silent_s < silence_limit_s
                reached[name] = answers or reached.get(name, False)
        return reached

    async def _check_pools(self) -> None:
        """Verify that other servers can still see that this one owns its Ceph disks."""
        if self._state is None or not self._state.is_shared:
            return
        try:
            await run_in_thread(self._state.check_pools)
            if self._failover is not None:
                self._failover.gateway.cluster_answers()
                await run_in_thread(self._remember_config)  # a pool may have come back
        except StateError as error:
            log_event(_log, logging.WARNING, "ceph_not_checked", reason=error)

    def _remember_config(self) -> None:
        """Store the served config's digests for the other gateway. Blocking. Raises StateError."""
        if self._failover is not None and self._pools is not None:
            self._failover.gateway.remember([*self._pools.open(()).values()])

    def _is_active(self) -> bool:
        """Return False on a standby gateway."""
        return self._failover is None or self._failover.gateway.is_active

    def _require_active(self) -> None:
        """Raise ControlError on a standby gateway."""
        if self._failover is not None and not self._failover.gateway.is_active:
            other = self._failover.gateway.other
            raise ControlError(f'gateway "{other}" is active; run this command there')

    def disks_not_ready(self) -> dict[str, str]:
        """Return the disks that are not ready, with the reasons."""
        reasons = {name: disk.why_not_ready for name, disk in self._disks.by_name.items()}
        return {name: reason for name, reason in reasons.items() if reason is not None}

    def overview(self) -> Overview:
        """Return a summary of the served targets, for display."""
        return overview_of(
            self.running.config,
            self._disks.sizes_bytes(),
            [portal.endpoint for portal in self.running.portals],
            not_ready=self.disks_not_ready(),
        )

    def reservations(self) -> list[ReservationReport]:
        """Return the registrations and reservation of each disk, as plain values."""
        return [report_of(unit) for unit in self._units.values()]

    async def _dismiss_denied_login(self, request: InitiatorChangeRequest) -> Json:
        """Clear the denied logins of an `initiator`, and with them its alert."""
        dismissed = self.running.denied_logins.dismiss(request.initiator, dry_run=request.dry_run)
        return {"dismissed": dismissed}

    async def _drop(self, request: ConnectionsRequest) -> Json:
        """Close the connections of an `initiator`, or of all."""
        return {"dropped": self.connections.drop(_initiator_of(request))}

    async def _move(self, request: MoveRequest) -> Json:
        """Fail over to the other gateway."""
        if self._failover is None:
            raise ControlError(
                "this server is not part of a gateway pair; see docs/high-availability.md"
            )
        try:
            return self._failover.move(force=request.force)
        except CannotMove as error:
            raise ControlError(str(error)) from error

    async def _corrupt(self, request: ConnectionsRequest) -> Json:
        """Send wrong digests to an `initiator`, or to all."""
        return {"corrupted": self.connections.corrupt(_initiator_of(request))}

    async def _answer_stop(self, request: Request) -> Json:
        """Stop as on SIGTERM. The response is sent before the server exits."""
        self.stop()
        return {"stopping": True}

    async def _reload(self, file: Path, request: ReloadRequest) -> Json:
        """Read the config file again and serve it."""
        self._reload_pending = False
        if self._state is None:
            raise ControlError("the server is stopping")
        if not self._is_active():
            return await self._reload_standby(file, dry_run=request.dry_run)
        answer = await answer_reload(request, file, self._reloader())
        self._schedule.update()
        if self._failover is not None:
            self._failover.gateway.use(self.running.config)
            with suppress(StateError):  # `_check_pools` retries
                await run_in_thread(self._remember_config)
        if gc.get_freeze_count():  # as at startup, exempt long-lived objects from collection
            gc.freeze()
        return answer

    def _reloader(self) -> Reloader:
        assert self._state is not None
        return Reloader(self.running, self._disks, self._portals, self.connections, self._state)

    async def _reload_standby(self, file: Path, *, dry_run: bool) -> Json:
        """Validate the config and restart, which interrupts nothing on a standby."""
        answer: Json = {"applied": not dry_run, "changes": [], "harmful": [], "errors": []}
        try:
            await run_in_thread(partial(load_config, file))
        except ConfigError as error:
            return {**answer, "applied": False, "problems": [asdict(one) for one in error.problems]}
        if not dry_run:
            asyncio.get_running_loop().call_later(ANSWER_S, self.restart)
        return {**answer, "problems": []}

    # Run

    async def run_until_stopped(self) -> bool:
        """Wait for `stop`. Returns True if the server must restart, as after a takeover."""
        await self._stop.wait()
        return self._must_restart

    def handle_signals(self) -> None:
        """Stop on SIGTERM and Ctrl-C. On SIGHUP reload, or stop if there is a terminal.

        Call this only if the server owns the process.
        """
        loop = asyncio.get_running_loop()
        for number in _STOP_SIGNALS:
            if number == _HANGUP and signal.getsignal(number) == signal.SIG_IGN:
                continue  # set by `nohup`
            reloads = number == _HANGUP and self._file is not None and not _has_terminal()
            try:
                loop.add_signal_handler(number, self._on_reload_signal if reloads else self.stop)
            except NotImplementedError:  # Windows: runs when the loop wakes up, within a second
                signal.signal(number, lambda *_: loop.call_soon_threadsafe(self.stop))

    def _on_reload_signal(self) -> None:
        """Request a reload, coalescing the signals that arrive while one is pending."""
        if not self._reload_pending:
            self._reload_pending = True
            self._control.run("reload")

    def stop(self) -> None:
        """Make `run_until_stopped` return. A second call skips the wait for initiators."""
        now_s = asyncio.get_running_loop().time()
        if not self._stop.is_set():
            self._stopped_at_s = now_s
            self._stop.set()
        elif now_s - self._stopped_at_s >= REPEAT_S and not self._skip_wait.is_set():
            log_event(
                _log, logging.WARNING, "drain_cut_short", connections=len(self.connections.open)
            )
            self._skip_wait.set()

    # Drain

    async def drain(self) -> None:
        """Ask initiators to log out, wait for them up to the limit, flush and close the disks.

        Control requests, such as a long merge, may outlast the limit. They are awaited after the
        disks have been closed.
        """
        timeout_s = self.running.config.server.drain_timeout_s
        log_event(
            _log,
            logging.INFO,
            "draining",
            connections=len(self.connections.open),
            timeout_s=timeout_s,
            hint="send the signal again to stop without waiting for initiators",
        )
        self._portals.close()
        await self._schedule.stop()
        self._control.close()
        self.faults.clear()  # stalled and throttled commands would delay the shutdown
        self.running.lift_rate_limits()
        if self._failover is None:
            self.connections.request_logout(timeout_s)
            await self._wait_for_users(timeout_s)
        else:  # initiators reconnect to the other gateway; a logout request would cost Linux 15 s
            self.disconnect_initiators("the server stops")
        self.connections.close(CloseReason.SHUTDOWN)
        await self.connections.wait_until_ended(LOGOUT_GRACE_S)
        await self._background.close()
        await self._disks.close()
        await self._lost_writes.end()
        if self._control.busy:
            log_event(_log, logging.WARNING, "waiting_for_control_request")
            await self._control.finished()
        await self._close_disks()  # the request may have opened one again
        log_event(_log, logging.INFO, "stopped")
        self._events.stop()

    async def _wait_for_users(self, timeout_s: float) -> None:
        """Wait for sessions and control requests to end, up to `timeout_s` or a second signal."""

        async def finished() -> None:
            await self.connections.wait_until_closed()
            await self._control.finished()

        waits = [asyncio.create_task(finished()), asyncio.create_task(self._skip_wait.wait())]
        await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)

    async def _close_disks(self) -> None:
        await self._disks.close()
        state, self._state = self._state, None
        if state is None:
            return

        def leave_pools() -> None:
            state.leave_pools()
            if self._failover is not None:
                self._failover.gateway.close()

        try:
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await run_in_thread(leave_pools)
        except TimeoutError:
            hint = "the next server will detect that this one has stopped"
            log_event(_log, logging.WARNING, "ceph_does_not_answer", hint=hint)
        state.close()


def _initiator_of(request: ConnectionsRequest) -> str | None:
    return normalise(request.initiator) if request.initiator else None


def _has_terminal() -> bool:
    """Return whether the process has a controlling terminal, which sends SIGHUP when closed."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
