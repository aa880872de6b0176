"""What a logical unit reports: failovers, unreserved writers, reservation changes and errors."""

import logging
from math import inf
from time import monotonic, time

from ...log import log_bug_once, log_event, never_raises
from ...storage.base import FileTooLarge, InjectedError, NoThread, StorageError, StorageFault
from ..reservations import Request, ServiceAction, State
from ..settings import DiskSettings
from ..task import Nexus
from ..transport_ids import device_name
from ..unit_attention import UnitAttentions
from .failovers import Failover, FailoverWatch
from .multi_writer import WritingHosts
from .owner_activity import SessionTimes
from .statistics import Statistics

logger = logging.getLogger(__name__)

_TWO_WRITERS = (
    "both initiators write to this disk without a reservation, which corrupts file systems such as"
    " ext4, XFS and NTFS. Use the disk from one host at a time. If it is shared by design, as"
    " with sbd or a cluster file system (GFS2, OCFS2, VMFS), or if a cluster manager decides"
    " which node writes, set multi_writer = true for the disk"
)
_RESERVING = (ServiceAction.RESERVE, ServiceAction.PREEMPT, ServiceAction.PREEMPT_AND_ABORT)
_MAY_END_RESERVATION = ("unregister", "clear", "preempt", "preempt_and_abort", "purge")


class DiskMonitor:
    """Observes one logical unit. No method raises, so a bug here cannot affect a command."""

    def __init__(self, name: str, attentions: UnitAttentions, statistics: Statistics) -> None:
        self._name = name
        self._attentions = attentions
        self._statistics = statistics
        self.is_reserved = False  # by a RESERVE or a persistent reservation
        self.last_failure: tuple[str, bool, float] | None = None  # reason, permanent, Unix time
        self.lacked_thread = False  # whether `last_failure` was caused by the lack of a thread
        self.last_out_of_space: tuple[str, float] | None = None  # reason, Unix time
        self.is_file_too_large = False  # whether that was the file system's limit on one file
        self.writing_hosts = WritingHosts()
        self.failover_watch = FailoverWatch(name)

    @property
    def is_off(self) -> bool:
        """Whether no live host is connected.

        Sessions that do not respond are ignored, because those of a powered-off host linger.
        """
        return not any(nexus.is_live_host for nexus in self._attentions.nexuses)

    @never_raises
    def current_failover(self, state: State) -> Failover | None:
        """Return the failover in progress, if there is one."""
        live = (nexus.initiator_name for nexus in self._attentions.nexuses if nexus.is_live_host)
        return self.failover_watch.current(state, live)

    @never_raises
    def sample(self) -> None:
        """Sample the writes, and record a failover once its suspect is not responding."""
        self.failover_watch.sample_writes()
        host = self.failover_watch.suspect
        if host is None:
            return
        now_s = monotonic()
        silent = []
        for nexus in self._attentions.nexuses:
            if nexus.initiator_name != host or nexus.is_validator:
                continue
            if nexus.transport is None or nexus.transport.appears_alive:
                return
            silent.append(_times_of(nexus, now_s))
        if silent:
            self.failover_watch.confirm_failure(host, max(silent, key=lambda times: times.heard_s))

    @never_raises
    def connecting(self, nexus: Nexus, state: State) -> None:
        """Record a nexus that is about to be attached."""
        if self.is_off and not self.failover_watch.expects(nexus.initiator_name, monotonic()):
            self.failover_watch.reset()
        if not nexus.is_validator:
            self.failover_watch.connected(nexus.initiator_name, state, monotonic())

    @never_raises
    def disconnected(self, nexus: Nexus, remaining_hosts: set[str]) -> None:
        if nexus.is_validator:
            return
        host = nexus.initiator_name
        now_s = monotonic()
        was_last = host not in remaining_hosts
        self.failover_watch.disconnected(host, _times_of(nexus, now_s), now_s, was_last=was_last)
        if was_last:
            self.writing_hosts.left(host)
        if was_last and nexus.transport is not None and not nexus.transport.has_left:
            self.failover_watch.dropped(host, now_s)

    def wrote(self, nexus: Nexus, settings: DiskSettings) -> None:
        """Record a write by a host other than the one that wrote last.

        Logs a failover if this write completes one, and a warning if both hosts write without a
        reservation.
        """
        if nexus.is_validator:
            return
        try:  # `never_raises` would add a call to the fast path
            host = nexus.initiator_name
            self.failover_watch.wrote(host, monotonic())
            agreed = self.is_reserved or settings.multi_writer
            for other in self.writing_hosts.wrote(host, agreed=agreed):
                log_event(
                    logger,
                    logging.WARNING,
                    "two_writers",
                    disk=self._name,
                    initiators=f"{host}, {other}",
                    hint=_TWO_WRITERS,
                )
        except Exception as error:
            log_bug_once(error)

    @never_raises
    def store_failed(self, error: StorageError, *, writing: bool) -> None:
        if writing:
            self._statistics.write_errors += 1
        else:
            self._statistics.read_errors += 1
        log_event(logger, logging.ERROR, "disk_error", disk=self._name, reason=error)
        if isinstance(error, InjectedError):  # its alert ends with the fault
            return
        if error.fault is StorageFault.OUT_OF_SPACE and not error.is_permanent:
            self.last_out_of_space = str(error), time()
            self.is_file_too_large = isinstance(error, FileTooLarge)
        elif self.last_failure is None or not self.last_failure[1]:
            self.last_failure = str(error), error.is_permanent, time()
            self.lacked_thread = isinstance(error, NoThread)

    @never_raises
    def checked(self, nexus: Nexus, *, reserves: bool = False) -> None:
        """Record a successful PERSISTENT RESERVE command, which shows that an owner is alive."""
        if not nexus.is_validator:
            now_s = monotonic()
            session = _times_of(nexus, now_s)
            self.failover_watch.checked(nexus.initiator_name, session, now_s, reserves=reserves)

    @never_raises
    def reserved_out(self, nexus: Nexus, request: Request, before: State, now: State) -> None:
        """Record a PERSISTENT RESERVE OUT that has been enforced."""
        self._log_change(before, now, request.name, nexus)
        self.checked(nexus, reserves=request.action in _RESERVING)

    @never_raises
    def purged(self, before: State, now: State) -> None:
        self._log_change(before, now, "purge", nexus=None)

    @never_raises
    def restored(self, before: State, now: State, hosts: set[str]) -> None:
        self._log_change(before, now, "restore", nexus=None)
        self.failover_watch.reset()  # a restore by the operator is not a failover
        for host in hosts:
            self.failover_watch.connected(host, now, monotonic())
        self.writing_hosts.last = None

    def _log_change(self, before: State, now: State, action: str, nexus: Nexus | None) -> None:
        """Count and log a reservation change by `nexus`, or by the operator if that is None.

        Does nothing if the registrations and the reservation are the same as before.
        """
        if (now.registrations, now.reservation) == (before.registrations, before.reservation):
            return
        self._statistics.reservation_changes += 1
        by, isid, is_validator = "operator", None, False
        if nexus is not None:
            by = nexus.initiator_name
            isid = nexus.initiator_port_name.rpartition(",i,0x")[2]
            is_validator = nexus.is_validator
        gone = {device_name(port) for port, _ in before.registrations.keys() - now.registrations}
        lost = sorted(gone - {by})
        log_event(
            logger,
            logging.WARNING if lost else logging.INFO,
            "reservation_changed",
            disk=self._name,
            action=action,
            effect=_side_effect(action, before, now),
            by=by,
            removed=", ".join(lost) or None,
            holder=now.holder_name,
            isid=isid,
            validator=is_validator or None,
        )
        if is_validator:
            self.failover_watch.reset()
        else:
            self._notice_change(before, now, action, by, lost)

    def _notice_change(
        self, before: State, now: State, action: str, by: str, preempted: list[str]
    ) -> None:
        """Update what is reported about the hosts after a reservation change."""
        watch = self.failover_watch
        nexuses = [nexus for nexus in self._attentions.nexuses if not nexus.is_validator]
        now_s = monotonic()
        sessions = [
            _times_of(session, now_s) for session in nexuses if session.initiator_name == watch.user
        ]
        watch.reservations_changed(before, now, by, now_s, sessions, action)
        self.sample()  # the preempted host may already be known not to respond
        self.writing_hosts.last = None  # the next write tells who uses the disk now
        if now.reservation is not None:
            self.writing_hosts.reserved()
        for nexus in nexuses:
            if nexus.initiator_name in preempted and nexus.transport is not None:
                # Ping the preempted host, because a host is usually preempted when it has failed.
                nexus.transport.probe()


def _side_effect(action: str, before: State, now: State) -> str | None:
    """Return what a reservation change has done that the name of its action does not tell."""
    if action == "register" and now.registrations.keys() == before.registrations.keys():
        return "key_changed"
    if action in _MAY_END_RESERVATION and now.reservation != before.reservation:
        return "released" if now.reservation is None else "reserved"
    return None


def _times_of(nexus: Nexus, now_s: float) -> SessionTimes:
    if nexus.transport is None:
        return SessionTimes(-inf, now_s)
    return SessionTimes(now_s - nexus.transport.age_s, now_s - nexus.transport.silent_s)
