"""The server as a whole: start, run, drain."""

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
from .admin.connect_commands import answer_connect
from .admin.control import ControlError, ControlServer, Handler, Json, one_at_a_time
from .admin.handlers.disks import operator_requests, report_of
from .admin.handlers.faults import ActiveFaults
from .admin.handlers.reload import answer_reload
from .admin.metrics import Sources, answer_metrics, sample_loop_lag
from .admin.overview import Overview, overview_of
from .admin.schema import ReservationReport
from .admin.status.last_backups import LastBackups
from .admin.status.lost_writes import LostWrites
from .admin.status.recent_events import RecentEvents
from .admin.status.server_status import ServerStatus
from .config.gateways import NO_GATEWAY, own_gateway
from .config.iscsi_names import normalise
from .config.load import ConfigError, load_config
from .config.model import Config
from .disks.file_checks import has_no_images
from .disks.served import ServedDisks
from .disks.state_router import StateRouter, cluster_of
from .disks.watch import DiskWatch
from .log import log_event
from .pair.controller import CannotMove, FailoverController
from .pair.gateway import Gateway
from .pair.rules import QUESTION_S
from .server.connection import Connection
from .server.connections import Connections
from .server.identity.clone_detection import warn_of_copy
from .server.identity.port_numbers import portal_tags
from .server.portal import PortalError, Portals
from .server.reload.deferred_targets import LateTargets, serve_most
from .server.reload.reloader import PortAndLunIds, Reloader
from .server.running_config import RunningConfig
from .state.owned_object import OwnedByOther, Owner, Server
from .state.pools import OwnedObjects
from .state.store import DamagedState, StateError, StateStore, require_state_dir
from .util.tasks import BackgroundTasks, periodically
from .util.threads import run_in_thread

LOGOUT_GRACE_S = 1.0  # for initiators to read that the server closes their connection
LEAVE_TIMEOUT_S = 5.0  # for a Ceph cluster that may not answer
CHECK_S = 5.0  # between two looks whether others hear who has the disks in Ceph
PONG_S = 5.0  # for a host to answer a ping, or another gateway may take the disks
ANSWER_S = 0.2  # for an answer that must arrive before the server begins anew
REPEAT_S = 0.5  # `timeout` and closing terminals send a signal twice; within this time it is one

_HANGUP: signal.Signals | None = getattr(signal, "SIGHUP", None)  # not on Windows
_BREAK: signal.Signals | None = getattr(signal, "SIGBREAK", None)  # only on Windows: Ctrl-Break
_STOP_SIGNALS = tuple(filter(None, (signal.SIGTERM, signal.SIGINT, _HANGUP, _BREAK)))

_DAMAGED_HINT = (
    "; restore its files from a backup. If you delete them instead, hosts may see new disks"
)

_log = logging.getLogger(__name__)


class StartError(Exception):
    """The server cannot start. The message says why."""


class Application:
    """A server from `start` to `drain`. Lives on one event loop, which owns all its state."""

    connections: Connections  # from `start` on
    status: ServerStatus  # from `start` on
    _backups: LastBackups  # from `start` on
    _lost_writes: LostWrites  # from `start` on

    def __init__(self, config: Config, base_dir: Path, file: Path | None = None) -> None:
        """`base_dir`: missing folders are created only below it.

        `file`: the config file, which a reload reads again. None: there are no reloads.

        `handlers` answer the requests on the control socket, by name. A program can add others.
        """
        self._base_dir = base_dir
        self._stop = asyncio.Event()
        self._stopped_at_s = 0.0
        self._hurry = asyncio.Event()  # set by a second signal: do not wait for initiators
        self._disks = ServedDisks(base_dir)
        self._units = self._disks.units
        self.service = RunningConfig(config, self._units)
        self._state: StateRouter | None = None
        self._begins_anew = False  # another server has its disks in Ceph
        self._member: FailoverController | None = None  # if it is one of two gateways
        self._pools: OwnedObjects | None = None  # those of `_state`
        self._portals = Portals()
        self._events = RecentEvents()
        self.faults = ActiveFaults(self._units, lambda name: self.connections.freeze(name))
        self.handlers: dict[str, Handler] = {
            **{
                name: self._where_the_disks_are(handler)
                for name, handler in operator_requests(self._disks, self.service.refusals).items()
            },
            **self.faults.handlers(),
            "backup_ended": self._where_the_disks_are(
                lambda request: self._backups.answer(request)
            ),
            "connect": partial(answer_connect, self.service),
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
            "test_message": lambda request: self.status.messages.answer_test(request),
            "writes_checked": lambda request: self._lost_writes.answer_checked(request),
        }
        self._file = file
        self._reload_waits = False  # one that a signal asked for
        if file is not None:
            reload = partial(self._reload, file)
            self.handlers["reload"] = one_at_a_time(self._disks.changing, reload)
        self._control = ControlServer(config.server.state_dir, self.handlers)
        self._background = BackgroundTasks()

    # Start

    async def start(self) -> None:
        """Open the disks and accept connections. Raises StartError, with everything closed.

        One of two gateways only waits for the disks, and tells initiators where they are.
        """
        self._events.start()
        try:
            self._member = self._join()
            async with self._disks.changing:  # a reload waits
                config, state = self.service.config, self._open_state()
                why_late = None if self._member is not None else await self._open_disks(state)
                await self._portals.wait_for_tentative(config.server.portals)
                self._backups = await run_in_thread(partial(LastBackups, state.local))
                self._lost_writes = await run_in_thread(
                    partial(LostWrites, state.local, self._disks)
                )
                # Do not await from here on: once the port is open, a login must succeed.
                self._listen(portal_tags(self.service.config, state))
                if self._member is None:
                    self._serve(PortAndLunIds.of(self.service.config, state))
        except (StateError, PortalError) as error:
            self._portals.close()
            await self._close_disks()
            self._events.stop()
            hint = _DAMAGED_HINT if isinstance(error, DamagedState) else ""
            raise StartError(f"{error}{hint}") from error
        self.status = ServerStatus(
            self.service, self.connections, self._disks, self._events, self.faults, self._file
        )
        self.status.problems.portals = self._portals
        self.status.problems.backups = self._backups
        self.status.problems.of_hosts.lost_writes = self._lost_writes
        self._background.start(self._lost_writes.run())
        if self._member is not None:
            self.status.problems.gateway = self._member.gateway
        self._metric_sources = Sources(
            self.service,
            self.connections,
            self._disks,
            self.faults,
            self.status.problems,
            self.status.loop_lag,
        )
        self._background.start(sample_loop_lag(self.status.measure))
        self._background.start(self.status.messages.run())
        await self._start_control()
        self._background.start(self.connections.watch())
        self._background.start(self._portals.watch())
        self._background.start(warn_of_copy(state.local, self.service.config))
        self._background.start(DiskWatch(self._disks).run())
        if self._member is not None:
            self._background.start(self._member.run())
        self._serve_rest_later(config, why_late)
        check_s = CHECK_S if self._member is None else QUESTION_S
        self._background.start(periodically(self._check_pools, check_s))
        self.connections.warn_of_few_descriptors()
        log_event(
            _log,
            logging.INFO,
            "ready",
            version=__version__,
            targets=len(self.service.config.targets),
            disks=len(self._units),
            disks_not_ready=len(self.disks_not_ready()),
        )

    def _join(self) -> FailoverController | None:
        """Be one of two gateways, if the config has them. Raises StateError."""
        config = self.service.config
        if not config.gateways:
            return None
        name = own_gateway(config.gateways)
        if name is None:
            raise StateError(NO_GATEWAY)
        return FailoverController(Gateway(config, name, cluster_of(config.server)), self)

    async def _open_disks(self, state: StateRouter) -> str | None:
        """Open the disks. Returns why some in Ceph must wait. Raises StateError."""

        async def open_disks(config: Config) -> None:
            await self._disks.open(config, state)
            self.service.config = config

        return await serve_most(self.service.config, open_disks)

    def _serve_rest_later(self, config: Config, reason: str | None) -> None:
        """Serve the whole config when nothing keeps the server from it any more."""
        if reason is not None:
            self.status.problems.late = LateTargets(config, reason, self._reloader)
            self._background.start(self.status.problems.late.run())

    def _open_state(self) -> StateRouter:
        config = self.service.config
        state_dir = config.server.state_dir
        is_first_start = has_no_images(config, self._base_dir)
        require_state_dir(state_dir, self._base_dir, is_first_start=is_first_start)
        self._state = StateRouter(StateStore(state_dir), self._take_pools())
        return self._state

    def _take_pools(self, silent: Owner | None = None) -> OwnedObjects:
        """The state of disks in Ceph. `silent`: the owner that does not answer."""
        config, loop = self.service.config, asyncio.get_running_loop()
        portals = tuple(map(str, config.server.portals))

        def on_lost(reason: str) -> None:
            with suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(self.give_up, reason)

        if self._member is None:
            server = Server(gethostname(), portals, on_lost)
        else:
            gateway = self._member.gateway
            server = Server(gateway.name, portals, on_lost, gateway.answer)
        address = None if silent is None else silent.address
        self._pools = OwnedObjects(cluster_of(config.server), server, address)
        return self._pools

    def _listen(self, tags: Sequence[int]) -> None:
        endpoints = self.service.config.server.portals
        self._portals.prepare(endpoints)
        self.connections = Connections(self.service)
        self.service.portals = self._portals.change(endpoints, tags, self.connections.accept)

    def _serve(self, numbers: PortAndLunIds) -> None:
        service = self.service
        service.change(service.config, service.portals, numbers.ports, numbers.luns)

    async def _start_control(self) -> None:
        try:
            await self._control.start()
        except OSError as error:  # some file systems have no sockets; serve the disks all the same
            log_event(
                _log,
                logging.WARNING,
                "no_control_socket",
                reason=error.strerror or error,
                hint="commands for the running server do not work",
            )

    # For a gateway (`pair.controller.ServerOfDisks`)

    async def take_disks(self, silent: Owner | None) -> None:
        """Become the owner of the disks, and then serve them. Raises StateError."""
        assert self._state is not None
        config = self.service.config
        async with self._disks.changing:
            self._state = state = StateRouter(self._state.local, self._take_pools(silent))
            try:
                why_late = await self._open_disks(state)
                numbers = await run_in_thread(partial(PortAndLunIds.of, self.service.config, state))
                await run_in_thread(self._remember_config)
            except OwnedByOther:
                await run_in_thread(state.leave_pools)
                raise
            self._serve(numbers)
            # After this gateway has become active, which serves all logins that wait.
            asyncio.get_running_loop().call_soon(self._serve_rest_later, config, why_late)

    async def leave_disks(self, successor: str) -> None:
        """Close the disks after their last write, and let the successor have them."""
        async with self._disks.changing:
            await self._disks.close()
            if self._state is not None:
                await run_in_thread(partial(self._state.leave_pools, successor))

    def give_up(self, reason: str) -> None:
        """Another server has the disks now: answer no host any more, not even those that wait."""
        if not self._begins_anew:
            log_event(_log, logging.ERROR, "replaced", reason=reason)
            self.drop_hosts("replaced")
            self.begin_anew()

    def drop_hosts(self, reason: str) -> None:
        """Close all connections, and accept none."""
        if self._member is not None:
            self._member.gateway.is_leaving = True
        self._portals.close()
        for connection in list(self.connections.open):
            connection.close(reason)

    def begin_anew(self) -> None:
        self._begins_anew = True
        self._stop.set()

    def reached_hosts(self) -> dict[str, bool]:
        """By the name of each initiator with a session: whether it answers."""
        patience_s = self.service.config.server.ping_interval_s + PONG_S
        reached: dict[str, bool] = {}
        for session in self.connections.sessions.by_tsih.values():
            if session.nexus is not None and isinstance(session.connection, Connection):
                name = session.agreement.initiator_name
                answers = session.connection.silent_s < patience_s
                reached[name] = answers or reached.get(name, False)
        return reached

    async def _check_pools(self) -> None:
        """Verify that other servers can still see that this one owns its Ceph disks."""
        if self._state is None or not self._state.is_shared:
            return
        try:
            await run_in_thread(self._state.check_pools)
            if self._member is not None:
                self._member.gateway.cluster_answers()
                await run_in_thread(self._remember_config)  # a pool may have come back
        except StateError as error:
            log_event(_log, logging.WARNING, "ceph_not_checked", reason=error)

    def _remember_config(self) -> None:
        """Let the other gateway know later what hosts find here. Blocking. Raises StateError."""
        if self._member is not None and self._pools is not None:
            self._member.gateway.remember([*self._pools.open(()).values()])

    def _where_the_disks_are(self, handler: Handler) -> Handler:
        """Let a standby refuse requests that only the active gateway can answer."""

        async def answer(request: Json) -> Json:
            if self._member is not None and not self._member.gateway.is_active:
                other = self._member.gateway.other
                raise ControlError(f"gateway {other!r} has the disks now; run this on its machine")
            return await handler(request)

        return answer

    def disks_not_ready(self) -> dict[str, str]:
        """The disks that cannot be used now, with the reasons."""
        reasons = {name: disk.why_not_ready for name, disk in self._disks.by_name.items()}
        return {name: reason for name, reason in reasons.items() if reason is not None}

    def overview(self) -> Overview:
        """What is served, for people."""
        return overview_of(
            self.service.config,
            self._disks.sizes_bytes(),
            [portal.endpoint for portal in self.service.portals],
            not_ready=self.disks_not_ready(),
        )

    def reservations(self) -> list[ReservationReport]:
        """The registrations and the reservation of each disk, as plain values."""
        return [report_of(unit) for unit in self._units.values()]

    async def _dismiss_denied_login(self, request: Json) -> Json:
        """Clear the denied logins of an `initiator`, and with them its alert."""
        initiator, dry_run = str(request.get("initiator")), bool(request.get("dry_run"))
        return {"dismissed": self.service.refusals.dismiss(initiator, dry_run=dry_run)}

    async def _drop(self, request: Json) -> Json:
        """Close the connections of an `initiator`, or of all."""
        return {"dropped": self.connections.drop(_initiator_of(request))}

    async def _move(self, request: Json) -> Json:
        """Let the disks move to the other gateway."""
        if self._member is None:
            raise ControlError("this server is not one of two gateways; see [gateways] in the docs")
        try:
            return self._member.move(force=bool(request.get("force")))
        except CannotMove as error:
            raise ControlError(str(error)) from error

    async def _corrupt(self, request: Json) -> Json:
        """Send wrong digests to an `initiator`, or to all."""
        return {"corrupted": self.connections.corrupt(_initiator_of(request))}

    async def _answer_stop(self, request: Json) -> Json:
        """Stop, as after SIGTERM. The answer comes before the end."""
        self.stop()
        return {"stopping": True}

    async def _reload(self, file: Path, request: Json) -> Json:
        """Read the config file again and serve it."""
        self._reload_waits = False
        if self._state is None:
            raise ControlError("the server is stopping")
        if self._member is not None and not self._member.gateway.is_active:
            return await self._reload_standby(file, dry_run=bool(request.get("dry_run")))
        answer = await answer_reload(request, file, self._reloader())
        if self._member is not None:
            self._member.gateway.use(self.service.config)
            with suppress(StateError):  # `_check_pools` retries
                await run_in_thread(self._remember_config)
        if gc.get_freeze_count():  # as after the start: later collections need not look at all this
            gc.freeze()
        return answer

    def _reloader(self) -> Reloader:
        assert self._state is not None
        return Reloader(self.service, self._disks, self._portals, self.connections, self._state)

    async def _reload_standby(self, file: Path, *, dry_run: bool) -> Json:
        """A standby serves nothing that a new start could interrupt."""
        answer: Json = {"applied": not dry_run, "changes": [], "harmful": [], "errors": []}
        try:
            await run_in_thread(partial(load_config, file))
        except ConfigError as error:
            return {**answer, "applied": False, "problems": [asdict(one) for one in error.problems]}
        if not dry_run:
            asyncio.get_running_loop().call_later(ANSWER_S, self.begin_anew)
        return {**answer, "problems": []}

    # Run

    async def run_until_stopped(self) -> bool:
        """Return after `stop`. True: another server has its disks, so start anew."""
        await self._stop.wait()
        return self._begins_anew

    def handle_signals(self) -> None:
        """Stop on SIGTERM and Ctrl-C. On SIGHUP reload, or stop if there is a terminal.

        Only for a process that is a server.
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
        """However many signals come while a reload waits for another, it is one."""
        if not self._reload_waits:
            self._reload_waits = True
            self._control.run("reload")

    def stop(self) -> None:
        """Make `run_until_stopped` return. The second call ends the wait for initiators."""
        now_s = asyncio.get_running_loop().time()
        if not self._stop.is_set():
            self._stopped_at_s = now_s
            self._stop.set()
        elif now_s - self._stopped_at_s >= REPEAT_S and not self._hurry.is_set():
            log_event(
                _log, logging.WARNING, "drain_cut_short", connections=len(self.connections.open)
            )
            self._hurry.set()

    # Drain

    async def drain(self) -> None:
        """Ask initiators to log out, wait for them up to the limit, flush and close the disks.

        Requests of operators (such as a long merge) can take longer. They end after the disks are
        closed.
        """
        timeout_s = self.service.config.server.drain_timeout_s
        log_event(
            _log,
            logging.INFO,
            "draining",
            connections=len(self.connections.open),
            timeout_s=timeout_s,
            hint="a second signal ends the wait for initiators",
        )
        self._portals.close()
        self._control.close()
        self.faults.clear()  # or commands that wait for a fault or a limit would hold up the end
        self.service.lift_rate_limits()
        if self._member is None:
            self.connections.request_logout(timeout_s)
            await self._wait_for_users(timeout_s)
        else:  # hosts go on at the other gateway; if told before, Linux would wait 15 s for that
            self.drop_hosts("the server stops")
        self.connections.close("server stops")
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
        """Wait until initiators and operators have finished, `timeout_s`, or a second signal."""

        async def finished() -> None:
            await self.connections.wait_until_closed()
            await self._control.finished()

        waits = [asyncio.create_task(finished()), asyncio.create_task(self._hurry.wait())]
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
            if self._member is not None:
                self._member.gateway.close()

        try:
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                await run_in_thread(leave_pools)
        except TimeoutError:
            hint = "the next server finds out by itself that this one is gone"
            log_event(_log, logging.WARNING, "ceph_does_not_answer", hint=hint)
        state.close()


def _initiator_of(request: Json) -> str | None:
    initiator = request.get("initiator")
    return normalise(str(initiator)) if initiator else None


def _has_terminal() -> bool:
    """Whether the process was started from a terminal: closing that sends SIGHUP."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
