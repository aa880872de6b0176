"""Alerts about initiators: duplicate names, unstable networks and denied logins."""

import time
from collections.abc import Iterator, Sequence

from ....config.iscsi_names import normalise
from ....config.model import Authentication, Config
from ....iscsi.chap import ChapMismatch
from ....iscsi.constants import LoginStatus
from ....iscsi.target.login import NO_TARGET
from ....log import iso_time
from ....server.access.denied_logins import DeniedLogin, entry_for, name_correction
from ....server.close_reason import CloseReason
from ....server.connection import Connection
from ....server.connections import Connections
from ....server.running_config import RunningConfig
from ....server.sessions import Session
from ....util.remedy import Remedy
from ....util.sockets import PLAIN_PING_FIRST
from .alert import Alert
from .duplicate_names import DuplicateNames
from .flapping import FlappingPaths

REFUSED_S = 3600.0  # an alert for a denied login clears this long after the last attempt

_HOW_TO_RENAME = (
    "On Linux, set InitiatorName= in /etc/iscsi/initiatorname.iscsi to the output of iscsi-iname,"
    " and restart iscsid. On Windows, use Set-InitiatorPort or the Configuration tab of"
    " iscsicpl.exe. Then allow the new names."
)

_MORE_SESSIONS = (
    "The initiator is allowed, but the session limit has been reached. Close unused sessions, or"
    " raise the limit."
)

_CORRECT_SETTINGS = "Correct this on the initiator, or change the settings of the server."


class HostAlerts:
    """Detects the alerts about initiators. `config_file` appears in suggested commands."""

    def __init__(self, running: RunningConfig, connections: Connections, config_file: str) -> None:
        self._running = running
        self._sessions = connections.sessions
        self._config_file = config_file
        self.names = DuplicateNames()
        self.flapping = FlappingPaths()
        connections.on_lost = self._session_lost

    def update(self, sessions: Sequence[Session], now_s: float) -> None:
        """Record the current sessions. Called every second."""
        self.names.update(sessions, now_s)
        self.flapping.update(sessions, now_s)

    def _session_lost(
        self, session: Session, connection: Connection, reason: CloseReason | str
    ) -> None:
        self.flapping.closed(session, connection, reason)
        if reason == CloseReason.REINSTATED:
            self.names.replaced(session)

    def find(self) -> Iterator[Alert]:
        yield from self._duplicate_names()
        yield from self._flapping_paths()
        yield from self._refused()
        yield from self._refused_unnamed()

    def _remedy(self, label: str, action: str, **arguments: object) -> Remedy:
        return Remedy(label, action, arguments, self._config_file)

    def _duplicate_names(self) -> Iterator[Alert]:
        for initiator, addresses in self.names.current().items():
            if len(addresses) == 1:
                text = (
                    f"{initiator} at {addresses[0]} keeps replacing its own session. Either its"
                    " network link keeps dropping, or several hosts behind that address, such as"
                    " clones, use this name. Reservations cannot fence such hosts from each other."
                )
                remedy = (
                    "If only one host has this name, check its cable, switch and network adapter."
                    f" Otherwise, log the hosts out, and give each a unique name. {_HOW_TO_RENAME}"
                )
            else:
                text = (
                    f"The hosts {' and '.join(addresses)} use the same initiator name, {initiator}."
                    " They disconnect each other, and reservations cannot fence one from the other."
                    " One may be a clone."
                )
                remedy = f"Log them out, and give each host a unique name. {_HOW_TO_RENAME}"
            yield Alert("name_shared", text, remedy, initiator=initiator)

    def _flapping_paths(self) -> Iterator[Alert]:
        # Hosts that share a name disconnect each other, and have their own alert.
        shared = self.names.current()
        for host in self.flapping:
            who = f"{host.initiator} at {host.address}"
            if host.hung_at_s is not None:
                text = (
                    f"Packets of {host.packet_length} bytes do not reach {who}, so large reads"
                    " hang and it reconnects repeatedly."
                )
                remedy = (
                    f"To test the path, {PLAIN_PING_FIRST}. Then correct the MTU of every interface"
                    " and switch until this ping succeeds:"
                )
            elif host.initiator not in shared:
                text = f"{who} lost its connection {len(host.lost_at_s)} times in 10 minutes."
                remedy = "Check the cables, switches and MTU along the path."
                if host.ping is not None:
                    remedy += f" To test it, {PLAIN_PING_FIRST}. Then send full-size packets:"
            else:
                continue
            name = f"host_unsteady:{host.initiator}"
            yield Alert(
                "host_unsteady",
                text,
                remedy,
                host.ping,
                initiator=host.initiator,
                address=host.address,
                cause=host.address,
                others=[self._remedy("Dismiss", "dismiss-alert", alert=name)],
            )

    def _refused(self) -> Iterator[Alert]:
        """Yield alerts for the recently denied logins that would still be denied."""
        since, targets = iso_time(time.time() - REFUSED_S), self._running.config.targets
        for login in self._running.denied_logins:
            if login.time < since:
                continue
            remedy, action = self._denial_remedy(login)
            # Only "admit" can be offered as a command, because the other actions need the user's
            # input.
            allows = action is not None and action.action == "admit"
            dismiss = self._remedy("Dismiss", "dismiss", initiator=login.initiator)
            who = f"{login.initiator} at {login.address}"
            if len(targets) > 1 and login.target in targets:
                who += f" on target {login.target}"
            if remedy is not None:
                yield Alert(
                    "initiator_refused",
                    f"Access denied for {who}: {login.reason}.",
                    remedy,
                    action if allows else None,
                    others=[dismiss] if allows or action is None else [action, dismiss],
                    initiator=login.initiator,
                    address=login.address,
                    target=login.target if login.target in targets else None,
                    needs_password=login.reason is ChapMismatch.REQUIRED,
                )

    def _refused_unnamed(self) -> Iterator[Alert]:
        """Yield alerts for recent denials of hosts that had not sent an initiator name yet."""
        since = iso_time(time.time() - REFUSED_S)
        for login in self._running.denied_logins.unnamed():
            if login.time >= since:
                yield Alert(
                    "initiator_refused",
                    f"Access denied for the host at {login.address}: {login.reason}.",
                    _CORRECT_SETTINGS,
                    others=[self._remedy("Dismiss", "dismiss", initiator=login.address)],
                    address=login.address,
                )

    def _denial_remedy(self, login: DeniedLogin) -> tuple[str | None, Remedy | None]:
        """Return the remedy and action for a denied login, or two Nones if it is resolved."""
        config = self._running.config
        create = self._remedy("Create target", "add-target")
        if login.status == LoginStatus.OUT_OF_RESOURCES.name.lower():
            target = normalise(login.target)
            is_full = self._sessions.why_full(target, login.initiator, login.address) is not None
            more = self._remedy(
                "Raise the limit", "change-target", name=target, set=["max_sessions"]
            )
            return _MORE_SESSIONS if is_full else None, more if target in config.targets else None
        if login.status == LoginStatus.AUTHENTICATION_FAILURE.name.lower():
            return _chap_remedy(login, self._running), None
        if login.status == LoginStatus.NOT_FOUND.name.lower():
            if not config.targets:
                return "This server has no targets yet. Create one first.", create
            return (
                f"Configure the initiator with a valid target: {', '.join(config.targets)}.",
                None,
            )
        if login.status != LoginStatus.AUTHORIZATION_FAILURE.name.lower():
            return self._other_remedy(login)
        seen = self._running.targets.allowing_targets(login.initiator, login.source)
        if login.target in seen or (seen and login.target not in config.targets):
            return None, None
        if correction := name_correction(login.initiator):
            return correction, None
        if not config.targets:
            return "Create a target first, then allow the initiator.", create
        wanted = config.targets.get(login.target)
        targets = config.targets.values() if wanted is None else [wanted]
        entry = entry_for(login.initiator, login.address, targets)
        return "To allow it:", self._remedy(
            "Allow", "admit", initiator=entry, **_target(config, login)
        )

    def _other_remedy(self, login: DeniedLogin) -> tuple[str | None, Remedy | None]:
        """Like `_denial_remedy`, for a cause other than the access rules."""
        name, target = normalise(login.target), self._running.targets.get(login.target)
        if login.status == LoginStatus.SERVICE_UNAVAILABLE.name.lower():
            if target is None or target.enabled:  # Ceph and missing secrets have their own alerts
                return None, None
            enable = self._remedy("Enable target", "enable-target", name=name)
            return "Enable the target, or remove it from the initiator.", enable
        digests = ("header_digest", "data_digest") if target else ()
        if required := [key for key in digests if getattr(target, key) == "required"]:
            change = self._remedy("Change the digests", "change-target", name=name, set=required)
            return _CORRECT_SETTINGS, change
        return _CORRECT_SETTINGS, None


def _chap_remedy(login: DeniedLogin, running: RunningConfig) -> str | None:
    """Return the remedy for a CHAP failure, or None if a config change has resolved it."""
    targets, is_discovery = running.targets, login.target == NO_TARGET
    discovery = running.config.server.discovery
    needed: Sequence[Authentication | None]
    if not is_discovery:
        needed = [targets.authentication(login.target, login.initiator, login.source)]
    elif discovery.chap:
        needed = [discovery]
    elif login.reason is ChapMismatch.REQUIRED:
        return None
    else:
        needed = targets.visible_authentications(login.initiator, login.source)
    with_chap = [
        authentication
        for authentication in needed
        if authentication is not None and authentication.chap
    ]
    what = "discovery" if is_discovery else "this target"
    if login.reason is ChapMismatch.NOT_CONFIGURED:
        return None if with_chap else f"Turn off CHAP for {what} on the initiator."
    if login.reason is ChapMismatch.NO_MUTUAL:
        if all(authentication.mutual_chap for authentication in with_chap):
            return None
        return f"Turn off mutual CHAP for {what} on the initiator, or enable it on the server."
    if not with_chap:
        return None
    if is_discovery and discovery.chap:
        return "Enter the CHAP user name and secret for discovery on the initiator."
    chap = with_chap[0].chap[-1]  # the newest one
    return (
        f'On the initiator, enter the CHAP user name "{chap.user}" and the secret from'
        f" {chap.secret.path} on the server."
    )


def _target(config: Config, login: DeniedLogin) -> dict[str, str | None]:
    """Return the argument that `allow` needs if there are several targets."""
    if len(config.targets) < 2:
        return {}
    return {"target": login.target if login.target in config.targets else None}
