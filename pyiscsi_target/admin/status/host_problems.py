"""What is wrong with hosts: with their names, their network and their logins."""

import time
from collections.abc import Callable, Iterator, Sequence

from ...config.iscsi_names import check_form, normalise
from ...config.model import Config
from ...iscsi.constants import LoginStatus
from ...iscsi.target.login import NEEDS_NO_PASSWORD, NEEDS_PASSWORD
from ...log import iso_time
from ...server.access.acl import ConfiguredTargets
from ...server.access.denied_logins import Refusal
from ...server.connection import Connection
from ...server.running_config import RunningConfig
from ...server.sessions import Session
from ..command_line import command_line
from .duplicate_names import SharedNames
from .flapping import UnsteadyHosts
from .lost_writes import LostWrites
from .problem import Problem

REFUSED_S = 3600.0  # how long a refused initiator is a problem: later it was a stranger

_NEW_NAME = (
    "Log them out, and give each host a name of its own. On Linux, write InitiatorName= and what"
    " iscsi-iname prints to /etc/iscsi/initiatorname.iscsi, and restart iscsid. On Windows, use"
    " Set-InitiatorPort, or the tab Configuration of iscsicpl.exe. Then admit the new names."
)

_MORE_SESSIONS = (
    "It is admitted, but this limit keeps it out. End sessions that no host needs, or raise the"
    " limit in the config, and reload it."
)


class HostProblems:
    """Finds the problems of hosts. `config_file`: for commands in remedies."""

    def __init__(self, service: RunningConfig, config_file: str) -> None:
        self._service = service
        # Why a target has no room for a session of an initiator at an address, if it has none
        self.why_full: Callable[[str, str, str], str | None] = lambda *_: None
        self._config_file = config_file
        self.names = SharedNames()
        self.unsteady = UnsteadyHosts()
        self.lost_writes: LostWrites | None = None

    def look(self, sessions: Sequence[tuple[Session, Connection]], now_s: float) -> None:
        """Compare the sessions with those of the last look. Called every second."""
        self.names.look((session for session, _ in sessions), now_s)
        self.unsteady.look(sessions, now_s)
        if self.lost_writes is not None:
            self.lost_writes.look((session for session, _ in sessions), now_s)

    def find(self) -> Iterator[Problem]:
        yield from self._lost_writes()
        yield from self._shared_names()
        yield from self._unsteady_hosts()
        yield from self._refused()

    def _command(self, command: str, *words: str) -> str:
        return command_line(command, self._config_file, *words)

    def _lost_writes(self) -> Iterator[Problem]:
        for initiator in self.lost_writes or ():
            yield Problem(
                "writes_lost",
                f"{initiator} may have lost its last writes: it was connected when the server's"
                " machine lost its power.",
                "Unless it was restarted since, restart it or check its file systems. Then tell the"
                " server so:",
                self._command("reservations", "--clear-lost", initiator),
                initiator=initiator,
            )

    def _shared_names(self) -> Iterator[Problem]:
        for initiator, addresses in self.names.current().items():
            yield Problem(
                "name_shared",
                f"The hosts {' and '.join(addresses)} have the same name, {initiator}, so they end"
                " each other's sessions, and no reservation keeps them apart. One may be a copy of"
                " the other.",
                _NEW_NAME,
                initiator=initiator,
            )

    def _unsteady_hosts(self) -> Iterator[Problem]:
        shared = self.names.current()  # which end each other's sessions
        for host in self.unsteady:
            who = f"{host.initiator} at {host.address}"
            if host.hung_at_s is not None:
                text = (
                    f"Packets of {host.packet_length} bytes do not reach {who}. So its larger reads"
                    " hang, and it logs in again and again."
                )
                remedy = (
                    "Correct the MTU of all interfaces and switches in between, until this works:"
                )
            elif host.initiator not in shared:
                text = f"{who} was gone {len(host.lost_at_s)} times in the last 10 minutes."
                remedy = "Check the cables, the switches and the MTU in between."
                if host.ping is not None:
                    remedy += " Full packets must arrive:"
            else:
                continue
            yield Problem(
                "host_unsteady",
                text,
                remedy,
                host.ping,
                initiator=host.initiator,
                address=host.address,
            )

    def _refused(self) -> Iterator[Problem]:
        """The initiators that were refused lately, and would be refused again."""
        since, targets = iso_time(time.time() - REFUSED_S), self._service.config.targets
        for refusal in self._service.refusals:
            if refusal.time < since:
                continue
            remedy, command = self._admission(refusal)
            if remedy is not None:
                yield Problem(
                    "initiator_refused",
                    f"{refusal.initiator} at {refusal.address} was refused: {refusal.reason}.",
                    remedy,
                    command,
                    initiator=refusal.initiator,
                    address=refusal.address,
                    target=refusal.target if refusal.target in targets else None,
                    needs_password=refusal.reason == NEEDS_PASSWORD,
                )

    def _admission(self, refusal: Refusal) -> tuple[str | None, str | None]:
        """The remedy and the command for a refused initiator. Both are None if it may come now."""
        config = self._service.config
        if refusal.status == LoginStatus.OUT_OF_RESOURCES.name.lower():
            target = normalise(refusal.target)
            is_full = self.why_full(target, refusal.initiator, refusal.address) is not None
            return _MORE_SESSIONS if is_full else None, None
        if refusal.status == LoginStatus.AUTHENTICATION_FAILURE.name.lower():
            return _password_remedy(refusal, self._service.targets), None
        if refusal.status == LoginStatus.NOT_FOUND.name.lower():
            return f"Enter a name of a target on that host: {', '.join(config.targets)}.", None
        seen = self._service.targets.allowing_targets(refusal.initiator, refusal.address)
        if refusal.target in seen or (seen and refusal.target not in config.targets):
            return None, None
        try:
            name = check_form(refusal.initiator)
        except ValueError as error:
            return f"Change the name of the initiator on that host: it {error}.", None
        return "If you know it, admit it:", self._command("allow", name, *_target(config, refusal))


def _password_remedy(refusal: Refusal, targets: ConfiguredTargets) -> str | None:
    """None: the target has got a password since then, or has none any more."""
    needed = targets.authentication(refusal.target, refusal.initiator, refusal.address)
    chap = needed.chap[-1] if needed is not None and needed.chap else None  # the newest one
    if refusal.reason == NEEDS_NO_PASSWORD:
        return "On that host, turn CHAP off for this target." if chap is None else None
    if needed is None:
        return "On that host, enter the user and the password for discovery."
    if chap is None:
        return None
    return (
        f"On that host, enter the user {chap.user} and its password, which is in"
        f" {chap.secret.path} on this server."
    )


def _target(config: Config, refusal: Refusal) -> list[str]:
    """The option that `allow` needs if there are several targets."""
    if len(config.targets) < 2:
        return []
    return ["--target", refusal.target if refusal.target in config.targets else "TARGET"]
