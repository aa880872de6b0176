"""Sets, rotates and removes a target's CHAP secret."""

import logging
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from pydantic import AfterValidator, Field, SecretStr

from ....config.editing.access_edits import AccessKey
from ....config.editing.create import name_in, new_secret_file, random_secret
from ....config.editing.edit import new_content
from ....config.editing.edit_lists import add_chap, keep_last_chap, remove_chap
from ....config.load import config_error, load_config
from ....config.model import Authentication, ChapConfig, Config
from ....config.secret_uses import secret_uses
from ....config.tables.authentication import CHAP_KEYS
from ....config.values import MAX_WINDOWS_SECRET_BYTES, MIN_SECRET_BYTES, likely_typo
from ....server.access.acl import ConfiguredTargets
from ....server.reload.change import Difference, Subject
from ....util.errors import ErrorKind, UsageError
from ....util.os_errors import reason
from ....util.shell import quote, quote_for_cmdlet
from ..action import Action, Button, Flags, FormField, FromStdin, Target, Text
from ..applying import apply_edit, apply_to_server
from ..configs import listed, relative_path, require_target
from ..context import ActionContext, Outcome, Password, change
from ..inventory import host_sessions, source_of
from ..result_lines import NextStep
from ..secret_files import saved_copy

MAX_SECRET_BYTES = 255
Switch = Literal["on", "off"] | None
_DEFAULT_USERS = {"chap": "initiator", "mutual_chap": "target"}


def _check_user(user: str) -> str:
    if not user.isprintable():
        raise ValueError("must be a single line of printable characters")
    return user


ChapUser = Annotated[Text, AfterValidator(_check_user)]


class SetChapSecret(Action):
    """Set a target's CHAP secret. It is generated randomly unless you use --stdin.

    This command replaces the current secret. To look that up instead, read the file that the
    target's `secret_file` key specifies in the config, or click Show secret in the web UI. A random
    secret replaces it only if no connected host uses it, and a copy is saved. A secret that you
    enter with --stdin always replaces it, without a copy.

    Open sessions are not affected, but initiators keep the old secret (open-iscsi until it logs
    out) and cannot reconnect with it after an interruption. To rotate a secret without downtime:

    1. Use --keep-old to add a second secret with its own user name.

    2. On each initiator in turn, enter the new credentials and log in again.

    3. When `status` no longer shows the old user name, use --drop-old.
    """

    command = "target secret"
    summary = "Set, rotate or remove a target's CHAP secret."
    button = Button("target", "CHAP secret", "Change the CHAP secret of {target}", "Apply")

    action: Literal["password"] = "password"
    target: Target = None
    old: Annotated[
        Literal["replaced", "kept", "dropped", "removed"],
        Field(
            description="What happens to the existing secrets: `replaced` by the new one, `kept`"
            " in addition to it, `dropped` except for the newest, or `removed` to turn CHAP off."
        ),
        Flags(
            {
                "kept": ("--keep-old", "Add a secret, and keep the existing ones valid."),
                "dropped": ("--drop-old", "Invalidate all secrets except the newest."),
                "removed": ("--remove", "Turn CHAP off, and delete generated secrets and copies."),
            }
        ),
        FormField("Existing secret", choices="passwords"),
    ] = "replaced"
    user: Annotated[
        ChapUser | None,
        Field(description="CHAP user name.  [default: the current name, or `initiator`]"),
        FormField("CHAP user name (optional)"),
    ] = None
    secret: Annotated[
        SecretStr | None,
        Field(description="The new secret, of at least 12 bytes. By default it is random."),
        FromStdin(
            "--stdin",
            "New CHAP secret",
            "Read the secret from standard input, or prompt for it on a terminal. Windows accepts"
            " 12 to 16 characters.",
        ),
        FormField("Secret (leave empty to generate one)", choices="secret"),
    ] = None

    def run(self, context: ActionContext) -> Outcome:
        config = context.load()
        target = require_target(config, context.file, self.target)
        if self.old in ("replaced", "kept"):
            outcome = self._set_secret(context, config, target)
        elif self.secret is not None or self.user is not None:
            removal = context.wording(cli="--drop-old or --remove", web="removing secrets")
            raise UsageError(f"a new secret or user cannot be combined with {removal}")
        elif self.old == "dropped":
            outcome = _drop_old(context, config, target)
        else:
            outcome = _turn_off(context, target)
        new = outcome.password
        return outcome.with_result(
            target=target,
            chap_users=[chap.user for chap in (outcome.config or config).targets[target].chap],
            user=new and new.user,
            secret_file=new and str(new.file.absolute()),
        )

    def _set_secret(self, context: ActionContext, config: Config, target: str) -> Outcome:
        chaps, key = config.targets[target].chap, ("targets", target, "chap")
        users, replaces = [chap.user for chap in chaps], self.old == "replaced"
        if replaces and len(chaps) > 1:
            message = f"has {len(chaps)} secrets; " + context.wording(
                cli="use --keep-old to add one, or --drop-old first",
                web="add another, or first remove all but the newest",
            )
            raise config_error(context.file, key, message)
        if not replaces and self.user in users:
            message = f'already has the user "{self.user}"; the new secret needs a different one'
            raise config_error(context.file, key, message)
        secret = random_secret()
        if self.secret is not None:
            secret = check_secret(self.secret.get_secret_value(), "secret", context)
            _reject_mutual_secret(secret, config)
        elif replaces and chaps and chaps[0].secret.is_available:
            _require_unused(context, config, target)
        if not chaps:
            context.explain(
                "This target does not use CHAP yet. Initiators will need this secret to log in,"
                " unless they have their own."
            )
        keeps_user = replaces and bool(chaps) and self.user in (None, users[0])
        if keeps_user and chaps[0].secret.is_available:
            if context.dry_run:
                _warn_of_lockout(context, config, target)
            if self.secret is None:
                return _overwrite_keeping_copy(context, target, chaps[0], secret)
            return _overwrite_secret(context, target, chaps[0], secret)
        user = users[0] if keeps_user else self.user or _unused_user(users)
        new_file = new_secret_file(context.file, secret, dry_run=context.dry_run)
        with new_file as file, context.edit() as edit:
            add_chap(edit.document, target, user, name_in(context.file, file))
            result = _describe_secret(target, Password(user, file))
            if replaces:
                keep_last_chap(edit.document, target)
            elif users:
                result += f" Also valid: {', '.join(users)}."
            outcome = apply_edit(context, edit, result)
        if context.dry_run:
            return outcome
        return replace(outcome, password=Password(user, file))


class ChapChange(NamedTuple):
    """What a user has specified for one direction of CHAP. None keeps the current value."""

    switch: Switch
    user: str | None
    secret: SecretStr | None
    secret_field: str  # the name of the action's field for the secret, for error messages

    @property
    def is_given(self) -> bool:
        return any((self.switch, self.user, self.secret))


def changed_authentication(
    context: ActionContext,
    current: Authentication,
    owner: str,
    chap: ChapChange,
    mutual: ChapChange,
    files: ExitStack,
) -> dict[str, dict[str, str] | None]:
    """Return the new values of `chap` and `mutual_chap`, if they change. None removes the key.

    A new secret gets a new file, because the old one is in effect until the config changes. The
    file is deleted if the `files` stack exits with an error, or after a dry run. Raises UsageError.
    """
    if chap.switch == "off" and mutual.switch == "on":
        raise UsageError("mutual CHAP requires CHAP")
    if chap.switch == "off":
        mutual = mutual._replace(switch="off")
    keys: dict[str, dict[str, str] | None] = {}
    for key, existing, (switch, user, secret, field) in (
        ("chap", current.chap, chap),
        ("mutual_chap", () if current.mutual_chap is None else (current.mutual_chap,), mutual),
    ):
        noun = "CHAP" if key == "chap" else "mutual CHAP"
        if switch == "off":
            if user is not None or secret is not None:
                raise UsageError(f"{noun} cannot be turned off and given a user or secret")
            keys[key] = None
        elif secret is None and not existing:
            if switch == "on" or user is not None:
                raise UsageError(f"{noun} needs a secret, and {owner} has none")
        elif _differs(existing, user, secret):
            if secret is None:
                file = relative_path(existing[-1].secret.path, context.file)
            else:
                text = check_secret(secret.get_secret_value(), field, context)
                new_file = new_secret_file(context.file, text, dry_run=context.dry_run)
                file = name_in(context.file, files.enter_context(new_file))
            user = user or (existing[-1].user if existing else _DEFAULT_USERS[key])
            keys[key] = {"user": user, "secret_file": file}
    return keys


def _differs(existing: Sequence[ChapConfig], user: str | None, secret: SecretStr | None) -> bool:
    """Return whether the given user name and secret, if any, would change the `existing` ones."""
    if user is None and secret is None:
        return False
    if len(existing) != 1 or user not in (None, existing[0].user):
        return True
    text = None if secret is None else secret.get_secret_value()
    return text not in (None, existing[0].secret.reveal().decode(errors="replace"))


def check_secret(secret: str, field: str, context: ActionContext) -> str:
    """Validate a secret that the user chose. No message may quote it. Raises UsageError."""
    if not secret.isprintable():
        message = "must be a single line of printable characters"
        raise UsageError(f"the CHAP secret {message}").about(field, message)
    if secret.isspace():  # its file would count as empty
        message = "must not consist only of spaces"
        raise UsageError(f"the CHAP secret {message}").about(field, message)
    length = len(secret.encode())
    if not MIN_SECRET_BYTES <= length <= MAX_SECRET_BYTES:
        message = (
            f"must be {MIN_SECRET_BYTES} to {MAX_SECRET_BYTES} bytes long (at most"
            f" {MAX_WINDOWS_SECRET_BYTES} for Windows)"
        )
        raise UsageError(f"the CHAP secret {message}").about(field, message)
    if length > MAX_WINDOWS_SECRET_BYTES:
        limit = MAX_WINDOWS_SECRET_BYTES
        context.inform(
            logging.WARNING, f"Windows does not accept secrets longer than {limit} bytes."
        )
    if (warning := likely_typo(secret, "secret")) is not None:
        context.inform(logging.WARNING, f"The CHAP secret {warning}.")
    return secret


def _reject_mutual_secret(secret: str, config: Config) -> None:
    for use in secret_uses(config):
        if use.is_mutual and use.secret.reveal() == secret.encode():
            raise UsageError("the CHAP secret must differ from the mutual CHAP secret")


def _describe_secret(target: str, password: Password) -> str:
    return f'Set the CHAP secret of user "{password.user}" on {target}. It is in {password.file}.'


def _overwrite_keeping_copy(
    context: ActionContext, target: str, chap: ChapConfig, secret: str
) -> Outcome:
    """Like `_overwrite_secret`, but save the old secret first. The user may have no other copy."""
    directory = context.file.absolute().parent
    # If the config's directory is read-only, change the secret anyway, without a copy.
    if not os.access(directory, os.W_OK):
        warning = f"No copy of the old secret can be saved, because {directory} is not writable."
        context.inform(logging.WARNING, warning)
        return _overwrite_secret(context, target, chap, secret)
    with saved_copy(context.file, chap.secret, dry_run=context.dry_run) as file:
        outcome = _overwrite_secret(context, target, chap, secret)
    copy = file.absolute()
    if context.dry_run:
        context.explain(f"The old secret will be saved as {copy}.")
        return outcome
    how = context.wording(
        cli=_how_to_enter(copy, chap, target, context.file), web="enter it as the new secret."
    )
    saved = NextStep(f"The old secret was saved as {copy}. To put it back, {how}")
    return replace(outcome, lines=(*outcome.lines, saved)).with_result(old_secret_file=str(copy))


def _how_to_enter(copy: Path, old: ChapConfig, target: str, config: Path) -> str:
    """Return instructions for restoring the target's `old` secret from its `copy`."""
    command = SetChapSecret(target=target, secret=SecretStr("")).command_line(config)
    if sys.platform == "win32":
        if not old.secret.reveal().isascii():
            # In a pipe, Windows PowerShell would replace non-ASCII characters with question marks.
            return f"enter it at the prompt of: {command}"
        return f"run: Get-Content -LiteralPath {quote_for_cmdlet(str(copy))} | {command}"
    if "SUDO_USER" in os.environ:  # the user's shell cannot open the copy
        return f"run: sudo cat {quote(str(copy))} | sudo {command}"
    return f"run: {command} < {quote(str(copy))}"


def _overwrite_secret(
    context: ActionContext, target: str, chap: ChapConfig, secret: str
) -> Outcome:
    """Write the new secret to the existing secret file."""
    file = chap.secret.path
    try:
        with new_content(file, secret.encode(), dry_run=context.dry_run):
            config = load_config(context.file)
            context = context.naming(AccessKey(target, key="chap"))
            edited = apply_to_server(context, config, config)
        _warn_of_shared_file(context, edited.served, target, file)
        if context.dry_run:
            changes = (change("changed", Subject("target", target), [Difference("chap")]),)
            return Outcome(changes=changes, based_on=str(file.stat().st_mtime_ns))
    except OSError as error:
        message = f"{file}: cannot be changed: {reason(error)}"
        raise config_error(context.file, ("targets", target, "chap"), message) from error
    password = Password(chap.user, file)
    return Outcome((_describe_secret(target, password),), tuple(edited.errors or ()), password)


def _warn_of_shared_file(context: ActionContext, config: Config, target: str, file: Path) -> None:
    for use in secret_uses(config):
        is_named = use.target == target and use.rule is None
        if not is_named and use.secret.path.resolve() == file.resolve():
            warning = f"This also changes {use.subject}, which is in the same file."
            context.inform(logging.WARNING, warning)


def _drop_old(context: ActionContext, config: Config, target: str) -> Outcome:
    chaps = config.targets[target].chap
    if len(chaps) < 2:
        message = f"has {'only one' if chaps else 'no'} secret, so there is nothing to drop"
        raise config_error(context.file, ("targets", target, "chap"), message)
    user = chaps[-1].user
    with context.edit() as edit:
        keep_last_chap(edit.document, target)
        return apply_edit(
            context, edit, f'Target {target} now accepts only the CHAP user "{user}".'
        )


def _turn_off(context: ActionContext, target: str) -> Outcome:
    """Remove the target's CHAP settings, but not those of individual initiators."""
    with context.edit() as edit:
        if not edit.config.targets[target].chap:
            raise config_error(context.file, ("targets", target, "chap"), "CHAP is already off")
        remove_chap(edit.document, target)
        context = context.naming(*(AccessKey(target, key=key) for key in CHAP_KEYS))
        return apply_edit(
            context, edit, f"Turned off CHAP on target {target}.", delete_secrets=True
        )


def _require_unused(context: ActionContext, config: Config, target: str) -> None:
    """Raise UsageError if a connected initiator has logged in with the target's only secret."""
    (chap,) = config.targets[target].chap
    users = _chap_users(context, config, target)
    if initiators := sorted({name for name, user in users if user == chap.user}):
        remedy = context.wording(
            cli=f"to see it, read {chap.secret.path}; to change it, use --keep-old or --stdin",
            web="to change it, keep it valid in addition to the new one, or enter a secret",
        )
        message = f"the CHAP secret of target {target} is in use by {listed(initiators)}; {remedy}"
        raise UsageError(message).of_kind(ErrorKind.IN_USE)


def _chap_users(context: ActionContext, config: Config, target: str) -> set[tuple[str, object]]:
    """Return the connected initiators without their own secret, each with its CHAP user name."""
    targets = ConfiguredTargets(config)
    return {
        (session["initiator"], session["parameters"].get("chap_user"))
        for session in host_sessions(context.sessions(config))
        if session["target"] == target
        and targets.authentication(target, session["initiator"], source_of(session))
        is targets.get(target)
    }


def _warn_of_lockout(context: ActionContext, config: Config, target: str) -> None:
    """Warn of the connected initiators that will need the new secret for their next login.

    The server cannot give this warning itself, because a dry run does not write the secret file
    that it would have to read.
    """
    if initiators := {name for name, _ in _chap_users(context, config, target)}:
        context.inform(
            logging.WARNING,
            "Open sessions are not affected, but these initiators will need the new secret to log"
            f" in again, even after a brief interruption: {listed(sorted(initiators))}",
        )


def _unused_user(users: Sequence[str]) -> str:
    """Return a new user name, so that `status` shows who still uses the old secret."""
    if not users:
        return "initiator"
    return next(name for number in count(2) if (name := f"{users[0]}-{number}") not in users)
