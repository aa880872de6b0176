"""Explains where the next logins will differ from what an access command has reported.

Every front end gets these warnings through `ActionContext`. They come from the index that logins
use. If a node has sessions, their addresses decide; otherwise, a warning states its condition.
"""

from collections.abc import Iterator, Sequence
from ipaddress import ip_network
from itertools import chain, islice
from pathlib import Path
from threading import Thread

from ...config.access.acl_index import RuleIndex, covers
from ...config.access.acl_order import describe_settings, is_exception, own_settings, why_hidden
from ...config.editing.access_edits import CHAP_KEYS, AccessKey, entries_of
from ...config.model import Config, InitiatorRule, TargetConfig
from ...server.access.acl import parse_address
from ...storage.base import StorageError, StorageFault
from ...storage.file.locks import require_unused
from ...storage.schemes import image_path
from ..control.schema import SessionReport
from .configs import listed
from .inventory import address_of, host_sessions

_PROBE_TIMEOUT_S = 3.0  # a hung drive must not block a revocation
_WARNINGS_MAXIMUM = 50  # for each target
_HOW_TO_FINISH = (
    "To lock it out, allow the other nodes by name, and then deny each entry that still allows it."
)
_WITHOUT_CHAP = (
    "Without CHAP, anyone who can reach the server can claim the name of an allowed initiator. Turn"
    " CHAP off on the initiators too, or their next login will fail."
)


def access_warnings(
    before: Config, after: Config, keys: Sequence[AccessKey], sessions: Sequence[SessionReport]
) -> Iterator[str]:
    """Yield the warnings for a command that has changed these keys, given the sessions before."""
    for name in dict.fromkeys(key.target for key in keys):
        if name is None:
            continue
        former_name = name
        if name not in before.targets:  # the command has renamed it
            (former_name,) = before.targets.keys() - after.targets.keys()
        connected = [one for one in host_sessions(sessions) if one["target"] == former_name]
        change = _TargetChange(before.targets[former_name], after.targets[name], connected)
        warnings = chain.from_iterable(change.warnings(key) for key in keys if key.target == name)
        yield from dict.fromkeys(islice(warnings, _WARNINGS_MAXIMUM))
        if next(warnings, None) is not None:
            yield f"More entries of target {name} overlap. Review its list of initiators."


def unreached_server_warnings(config: Config, base_dir: Path) -> list[str]:
    """Warn if no server was found but an image is locked, as after an edit of `state_dir`."""
    warnings = []

    def probe() -> None:
        for disk in config.disks.values():
            image = image_path(disk.path, base_dir)
            if image is not None and _is_locked(image):
                warnings.append(
                    f"Another process is using {image}. If that is this config's server, it has"
                    " not applied this change: undo any edit of state_dir, and reload."
                )
                return

    thread = Thread(target=probe, daemon=True)
    thread.start()
    thread.join(_PROBE_TIMEOUT_S)
    return warnings


def _is_locked(image: Path) -> bool:
    try:
        require_unused(image)
    except StorageError as error:
        return error.fault is StorageFault.BUSY
    except OSError:
        pass
    return False


class _TargetChange:
    """A target before and after a command."""

    def __init__(
        self, old: TargetConfig, new: TargetConfig, sessions: Sequence[SessionReport]
    ) -> None:
        self._old = old
        self._new = new
        self._old_index = RuleIndex(old.initiators)
        self._new_index = RuleIndex(new.initiators)
        self._old_entries = entries_of(old)
        self._new_entries = entries_of(new)
        self._logins = {str(login): login for login in map(_login_of, sessions)}.values()

    def warnings(self, key: AccessKey) -> Iterator[str]:
        if key.entry is None:
            if key.key in CHAP_KEYS:
                yield from self._of_target_secret()
        elif key.entry not in self._new_entries:
            removed = self._old_entries.get(key.entry) or InitiatorRule.from_str(key.entry)
            yield from self._of_removed(removed)
        elif key.key is None:
            yield from self._of_allowed(self._new_entries[key.entry])
        elif key.key != "luns":  # commands only rename or remove the disks in a map
            yield from self._of_setting(self._new_entries[key.entry])

    def _of_target_secret(self) -> Iterator[str]:
        if self._old.chap and not self._new.chap:
            yield _WITHOUT_CHAP
        exempt = [f"'{rule}'" for rule in self._new.initiators if rule.chap]
        if exempt:
            yield f"These entries still require their own CHAP secrets: {listed(exempt)}."

    def _of_allowed(self, rule: InitiatorRule) -> Iterator[str]:
        if not self._new.enabled:
            yield "The target is disabled, so no initiator can log in until you enable it."
        for earlier, initiators in self._deciding(rule):
            if own_settings(earlier) == own_settings(rule) or _is_intended(earlier, rule):
                continue
            if own_settings(rule):
                yield f"The entry {why_hidden(rule, earlier)}."
            else:
                yield (
                    f"{_who(initiators)} gets the {describe_settings(earlier)} of the entry"
                    f" '{earlier}' when it logs in{_where(initiators)}, until that entry is"
                    " removed."
                )

    def _of_setting(self, rule: InitiatorRule) -> Iterator[str]:
        if self._old_entries.get(str(rule), rule).chap and not rule.chap:
            inherited = f"The entry '{rule}' now requires the target's CHAP secret."
            yield inherited if self._new.chap else _WITHOUT_CHAP
        for earlier, _ in self._new_index.deciding(rule):
            if own_settings(earlier) == own_settings(rule):
                continue
            if is_exception(earlier, rule):
                yield f"The entry '{earlier}' comes first, so this change does not apply to it."
            else:
                yield f"The entry {why_hidden(rule, earlier)}."

    def _of_removed(self, removed: InitiatorRule) -> Iterator[str]:
        is_incomplete = False
        for rule, initiators in self._deciding(removed):
            changes: dict[str, None] = {}
            for former, _ in self._old_index.deciding(initiators):
                if str(former) not in self._new_entries:
                    changes |= dict.fromkeys(self._differences(former, rule))
            if not _is_intended(rule, removed):
                is_incomplete = True
            elif not changes:
                continue
            text = f"{_who(initiators)} can still log in{_where(initiators)}"
            text += f", because the entry '{rule}' allows it."
            if changes:
                text += f" It now {', and '.join(changes)}."
            yield text
        if is_incomplete:
            yield _HOW_TO_FINISH

    def _differences(self, former: InitiatorRule, rule: InitiatorRule) -> Iterator[str]:
        """Yield what changes for an initiator that matches `rule` instead of `former`."""
        chaps = rule.chap or self._new.chap
        if [*map(str, chaps)] != [*map(str, former.chap or self._old.chap)]:
            users = " or ".join(f'"{chap.user}"' for chap in chaps)
            yield f"needs the CHAP secret of user {users}" if chaps else "needs no CHAP secret"
        luns = self._new.luns_of(rule)
        former_luns = self._old.luns_of(former)
        gained = [f'"{disk}"' for disk in luns.values() if disk not in former_luns.values()]
        if gained:
            yield f"sees more disks ({listed(gained)})"
        elif luns != former_luns:
            yield "has a different LUN map"

    def _deciding(self, rule: InitiatorRule) -> Iterator[tuple[InitiatorRule, InitiatorRule]]:
        """Like `RuleIndex.deciding`, but for the sessions of a node if it has any."""
        logins = []
        if _is_node(rule):
            logins = [login for login in self._logins if covers(rule, login)]
        for initiators in logins or [rule]:
            yield from self._new_index.deciding(initiators)


def _login_of(session: SessionReport) -> InitiatorRule:
    address = parse_address(address_of(session).partition("%")[0])
    network = address and ip_network(address)
    return InitiatorRule.model_construct(name=session["initiator"], address=network)


def _is_node(rule: InitiatorRule) -> bool:
    return rule.has_exact_name or rule.has_exact_address


def _is_intended(rule: InitiatorRule, named: InitiatorRule) -> bool:
    """Return whether a command that names a group of initiators is meant to leave `rule` alone."""
    return not _is_node(named) and is_exception(rule, named)


def _who(initiators: InitiatorRule) -> str:
    if initiators.has_exact_name:
        return f"Initiator {initiators.name}"
    if initiators.name in (None, "*"):
        return "Any initiator"
    return f"An initiator that matches '{initiators.name}'"


def _where(initiators: InitiatorRule) -> str:
    if initiators.address is None:
        return ""
    return f" from {initiators.model_copy(update={'name': None})}"
