"""The password (CHAP) of a target, which hosts can change one after the other."""

import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from typing import Annotated, Literal

from pydantic import Field

from ...config.create import name_in, new_secret_file, random_secret
from ...config.edit import add_chap, keep_last_chap, new_content, remove_chap
from ...config.load import config_error, load_config
from ...config.model import ChapConfig, Config
from ...server.access.acl import ConfiguredTargets
from ..control import NotRunning, ask
from .action import Action, Button, Flags, FormField, Target
from .configs import require_target
from .context import ActionContext, Outcome, Password, change


class ChangePassword(Action):
    """Give a target a new random secret, with which initiators must log in from now on.

    Open sessions stay. But initiators keep the old secret in memory (open-iscsi until it logs out),
    and cannot come back with it after an interruption. So change it in three steps: --keep-old adds
    a secret with a user name of its own; give both to one initiator after the other, and let it log
    in again; when `status` shows nobody with the old user name, --drop-old ends the old secret.
    """

    command = "target secret"
    summary = "Change the password of a target."
    button = Button("target", "Set a new password", "Set a new password for {target}", "Set it")

    action: Literal["password"] = "password"
    target: Target = None
    old: Annotated[
        Literal["replaced", "kept", "dropped", "removed"],
        Field(
            description="What becomes of the old secret: `replaced`, `kept`, `dropped`, so that"
            " only the newest one stays, or `removed`, so that hosts need none."
        ),
        Flags(
            {
                "kept": ("--keep-old", "Add a secret. The old ones stay valid."),
                "dropped": ("--drop-old", "Let only the newest secret be valid."),
                "removed": ("--remove", "Let hosts log in without a password."),
            }
        ),
        FormField("The old password", choices="passwords"),
    ] = "replaced"

    def run(self, site: ActionContext) -> Outcome:
        config = site.load()
        target = require_target(config, site.file, self.target)
        chaps, key = config.targets[target].chap, ("targets", target, "chap")
        if self.old == "dropped" and len(chaps) < 2:
            many = "only one" if chaps else "no"
            raise config_error(site.file, key, f"has {many} secret; there is no old one")
        if self.old == "removed":
            return _remove(site, target, key)
        if self.old == "replaced" and len(chaps) > 1:
            message = f"has {len(chaps)} secrets; use --keep-old to add one, or --drop-old before"
            raise config_error(site.file, key, message)
        if not chaps:
            site.explain(
                "So far, this target has no password. From now on, each host needs this one to log"
                " in, unless it has one of its own."
            )
        if self.old != "kept" or not chaps:
            valid = {chaps[-1].user} if self.old == "dropped" else set()
            _warn_of_hosts(site, config, target, valid)
        if self.old == "replaced" and chaps:
            return _replace(site, target, chaps[0])
        if self.old == "dropped":
            with site.edit() as edit:
                keep_last_chap(edit.document, target)
                return site.apply(edit, f"{target} accepts only the user {chaps[-1].user}")
        with new_secret_file(site.file) as file, site.edit() as edit:
            users = [chap.user for chap in edit.config.targets[target].chap]
            user = _new_user(users)
            add_chap(edit.document, target, user, name_in(site.file, file))
            others = f"; also valid: {', '.join(users)}" if users else ""
            done = f"{target} accepts the user {user} with the secret in {file}{others}"
            outcome = site.apply(edit, done)
        if site.dry_run:
            file.unlink()
            return outcome
        return replace(outcome, password=Password(user, file))


def _remove(site: ActionContext, target: str, key: tuple[str, ...]) -> Outcome:
    """Let hosts log in without a password, except those that have one of their own."""
    with site.edit() as edit:
        if not edit.config.targets[target].chap:
            raise config_error(site.file, key, "has no secret")
        remove_chap(edit.document, target)
        site.tell(
            logging.WARNING,
            "From now on, everybody who reaches the server can claim the name of a host that is"
            " admitted. Hosts that still send a password are refused when they log in again: turn"
            " CHAP off there.",
        )
        return site.apply(edit, f"{target} needs no password")


def _warn_of_hosts(
    site: ActionContext, config: Config, target: str, valid: Collection[str]
) -> None:
    """Name the hosts that need the new password. `valid`: users who log in as before."""
    targets = ConfiguredTargets(config)
    with suppress(NotRunning):
        hosts = {
            one["initiator"]
            for one in ask(config.server.state_dir, "status")["sessions"]
            if one["target"] == target
            and one["parameters"]["chap_user"] not in valid
            # Others have a password of their own
            and targets.authentication(target, one["initiator"], _host_of(one["address"]))
            is targets.get(target)
        }
        if hosts:
            site.tell(
                logging.WARNING,
                "Open sessions stay. But without a password that is valid then, these hosts cannot"
                f" log in again, not even after a short interruption: {', '.join(sorted(hosts))}",
            )


def _host_of(address: str) -> str:
    """Without the port."""
    return address.rpartition(":")[0].strip("[]")


def _new_user(users: Sequence[str]) -> str:
    """A name of its own, so that `status` can tell who still uses the old password."""
    if not users:
        return "initiator"
    return next(name for number in count(2) if (name := f"{users[0]}-{number}") not in users)


def _replace(site: ActionContext, target: str, chap: ChapConfig) -> Outcome:
    """Write a new secret into the file that has the old one."""
    file = chap.secret.path
    if site.dry_run:
        written = str(file.stat().st_mtime_ns)
        changes = (change("changed", f"target {target}", ["chap"]),)
        return Outcome(changes=changes, based_on=written)
    try:
        with new_content(file, random_secret().encode()):
            errors = site.reload(load_config(site.file))
    except OSError as error:
        message = f"{file}: cannot be changed: {error}"
        raise config_error(site.file, ("targets", target, "chap"), message) from error
    text = f"{file}: has the new secret of {target}, for the user {chap.user}"
    return Outcome((text,), tuple(errors or ()), Password(chap.user, file))
