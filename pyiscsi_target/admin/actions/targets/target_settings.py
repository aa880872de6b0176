"""Changes several settings of a target in one edit of the config.

The server switches from the old config to the new one atomically, so no login ever meets a mixture,
such as the new initiators without the new CHAP secret.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Field, SecretStr

from ....config.create import name_in, new_secret_file
from ....config.edit import (
    ConfigEdit,
    add_initiator,
    keep_initiators,
    rename_target,
    set_enabled,
    set_limits,
    set_target_key,
)
from ....config.iscsi_names import check_name, normalise
from ....config.load import config_error
from ....config.model import ChapConfig, Config, InitiatorRule
from ....util.errors import ErrorKind, UsageError
from ...control import NotRunning, require_support
from ...control.names import display_name, microsoft_id
from ..action import Action, Button, Description, Force, FormField, FromStdin, Text, Value
from ..configs import relative_path, require_target
from ..context import ActionContext, Outcome
from ..disks.mappings import require_unused
from ..disks.reservations import read_reservations
from ..inventory import BURST_LIMITS
from .access import initiator_entries, warn_of_reservations
from .chap import check_secret, warn_of_lockout, warn_of_missing_chap
from .targets import require_unused_name, sessions_on

Switch = Literal["on", "off"] | None
_DEFAULT_USERS = {"chap": "initiator", "mutual_chap": "target"}


class ChangeTarget(Action):
    """Change several settings of the target NAME in one step. Omitted settings are kept.

    Either all changes apply or none does. Initiators that stay in the list keep their own CHAP
    secrets, LUN maps, addresses and limits; the others are asked to log out. With both
    --chap-stdin and --mutual-stdin, standard input has two lines, in that order.
    """

    command = "target change"
    summary = "Change a target's name, initiators and CHAP settings."
    button = Button("target name", "Edit", "Edit target {name}", "Apply")

    action: Literal["change-target"] = "change-target"
    name: Text
    alias: Annotated[
        Text | None,
        Field(description="A descriptive name, which commands accept instead of the IQN."),
        FormField("Name", choices="display name"),
    ] = None
    iqn: Annotated[
        Text | None,
        Field(description="The new IQN. Initiators must discover the target again."),
        FormField("IQN", choices="iqn"),
    ] = None
    description: Annotated[Description, FormField("Description", choices="description")] = None
    state: Annotated[
        Literal["enabled", "disabled"] | None, Field(description="Enable or disable the target.")
    ] = None
    allow: Annotated[
        tuple[Text, ...] | None,
        Field(description="Replace the allowed initiators with these. Can be repeated."),
        Value("initiator"),
    ] = None
    deny_all: Annotated[bool, Field(description="Remove all allowed initiators.")] = False
    chap: Annotated[
        Switch,
        Field(description="`on` requires a secret; `off` also turns off mutual CHAP."),
    ] = None
    chap_user: Annotated[
        Text | None,
        Field(description="CHAP user name.  [default: the current name, or `initiator`]"),
    ] = None
    chap_secret: Annotated[
        SecretStr | None,
        Field(description="The CHAP secret, which replaces all existing ones."),
        FromStdin("--chap-stdin", "CHAP secret", "Read the CHAP secret from standard input."),
    ] = None
    mutual_chap: Annotated[
        Switch, Field(description="Turn mutual (reverse) CHAP on or off. It requires CHAP.")
    ] = None
    mutual_user: Annotated[
        Text | None,
        Field(description="Mutual CHAP user name.  [default: the current name, or `target`]"),
    ] = None
    mutual_secret: Annotated[
        SecretStr | None,
        Field(description="The secret with which the target authenticates itself."),
        FromStdin(
            "--mutual-stdin", "Mutual CHAP secret", "Read the mutual secret from standard input."
        ),
    ] = None
    max_burst_length: Annotated[
        int | None, Field(description="The MaxBurstLength to offer at login, in bytes.")
    ] = None
    first_burst_length: Annotated[
        int | None, Field(description="The FirstBurstLength to offer at login, in bytes.")
    ] = None
    max_recv_data_segment_length: Annotated[
        int | None, Field(description="The largest data segment to accept, in bytes.")
    ] = None
    force: Force = False

    def run(self, context: ActionContext) -> Outcome:
        if self.deny_all and self.allow:
            raise UsageError("--allow and --deny-all cannot be used together")
        with ExitStack() as secret_files, context.edit() as edit:
            config, target = edit.config, require_target(edit.config, context.file, self.name)
            name = self._new_name(context, config, target)
            harmful = require_unused(context, self._uses(config, target, name), force=self.force)
            self._set_plain_keys(context, edit, target, name)
            if self.deny_all or self.allow is not None:
                _replace_initiators(context, edit, target, self.allow or ())
            self._set_authentication(context, edit, target, secret_files)
            if name != target:
                rename_target(edit.document, target, name)
            result = f"Changed target {name}."
            outcome = context.apply(edit, result, force=self.force, delete_secrets=True)
        if outcome.config is not None and (self.deny_all or self.allow is not None):
            warn_of_reservations(context, outcome.config)
        return replace(outcome, harmful=(*harmful, *outcome.harmful)).with_result(target=name)

    def _new_name(self, context: ActionContext, config: Config, target: str) -> str:
        try:
            name = check_name(self.iqn or target)
        except ValueError as error:
            raise UsageError(f"{self.iqn!r} {error}") from None
        if name != target and name in config.targets:
            raise config_error(context.file, ("targets", name), "already exists", ErrorKind.EXISTS)
        return name

    def _uses(self, config: Config, target: str, name: str) -> Iterator[str]:
        """Yield the reasons why the change requires --force."""
        disables = self.state == "disabled" and config.targets[target].enabled
        if disables or name != target:
            yield from sessions_on(config, target)
        # A registration belongs to a target port, whose name includes the IQN.
        disks = config.targets[target].disks
        for disk in read_reservations(config)[0] if name != target and disks else ():
            if disk["disk"] in disks and disk["registrations"]:
                yield (
                    f'disk "{disk["disk"]}" has registrations, which may not be valid under another'
                    " IQN; stop the cluster and remove them first"
                )

    def _set_plain_keys(
        self, context: ActionContext, edit: ConfigEdit, target: str, name: str
    ) -> None:
        """Change the keys that differ from their current values, and leave the others unwritten."""
        current = edit.config.targets[target]
        before = display_name(target, current.alias)
        if self.alias is not None and normalise(self.alias) != normalise(before):
            require_unused_name(edit.config, context.file, self.alias, but=target)
        if (shown := self.alias or before) != display_name(name, current.alias):
            set_target_key(edit.document, target, "alias", shown)  # a new IQN keeps the old name
        if self.description not in (None, current.description):
            set_target_key(edit.document, target, "description", self.description or None)
        if self.state is not None and (self.state == "enabled") != current.enabled:
            with suppress(NotRunning):
                require_support(edit.config.server.state_dir, "disabled targets")
            set_enabled(edit.document, target, not current.enabled)
        limits = {
            key: value
            for key in BURST_LIMITS
            if (value := getattr(self, key)) not in (None, getattr(current.limits, key))
        }
        if limits:
            set_limits(edit.document, target, limits)

    def _set_authentication(
        self, context: ActionContext, edit: ConfigEdit, target: str, files: ExitStack
    ) -> None:
        current = edit.config.targets[target]
        mutual = () if current.mutual_chap is None else (current.mutual_chap,)
        if self.chap == "off" and self.mutual_chap == "on":
            raise UsageError("mutual CHAP requires CHAP")
        mutual_switch = "off" if self.chap == "off" else self.mutual_chap
        for key, existing, switch, user, secret in (
            ("chap", current.chap, self.chap, self.chap_user, self.chap_secret),
            ("mutual_chap", mutual, mutual_switch, self.mutual_user, self.mutual_secret),
        ):
            noun = "CHAP" if key == "chap" else "mutual CHAP"
            if switch == "off":
                if user is not None or secret is not None:
                    raise UsageError(f"{noun} cannot be turned off and given a user or secret")
                set_target_key(edit.document, target, key, None)
            elif secret is None and not existing:
                if switch == "on" or user is not None:
                    raise UsageError(f"{noun} needs a secret, and target {target} has none")
            elif _differs(existing, user, secret):
                user = user or (existing[-1].user if existing else _DEFAULT_USERS[key])
                if secret is None:
                    file = relative_path(existing[-1].secret.path, context.file)
                else:
                    file = _new_file(context, secret, files)
                set_target_key(edit.document, target, key, {"user": user, "secret_file": file})
                if key == "chap":
                    warn_of_lockout(context, edit.config, target, ())
        if self.chap == "off" and current.chap:
            warn_of_missing_chap(context)


def _differs(existing: Sequence[ChapConfig], user: str | None, secret: SecretStr | None) -> bool:
    """Return whether the given user name and secret, if any, would change the `existing` ones."""
    if user is None and secret is None:
        return False
    if len(existing) != 1 or user not in (None, existing[0].user):
        return True
    text = None if secret is None else secret.get_secret_value()
    return text not in (None, existing[0].secret.reveal().decode(errors="replace"))


def _new_file(context: ActionContext, secret: SecretStr, files: ExitStack) -> str:
    """Write a secret to a new file, because the old one is in effect until the config changes.

    The file is deleted if `files` is left with an error, or after a dry run.
    """
    text = check_secret(secret.get_secret_value(), context)
    file = files.enter_context(new_secret_file(context.file, text, dry_run=context.dry_run))
    return name_in(context.file, file)


def _replace_initiators(
    context: ActionContext, edit: ConfigEdit, target: str, texts: Sequence[str]
) -> None:
    """Make `texts` the target's initiators, keeping the order and settings of those that stay."""
    rules = edit.config.targets[target].initiators
    # An entry with both a name and an address has no other notation than that of the lists.
    exact = {form.lower(): str(rule) for rule in rules for form in (str(rule), microsoft_id(rule))}
    wanted = [exact[text.lower()] for text in texts if text.lower() in exact]
    others = [text for text in texts if text.lower() not in exact]
    entries = initiator_entries(others, edit.config, context)
    wanted += (str(InitiatorRule.model_validate(entry)) for entry in entries)
    kept = {str(rule) for rule in rules if str(rule) in wanted or rule.name in wanted}
    keep_initiators(edit.document, target, kept)
    present = kept | {rule.name for rule in rules if str(rule) in kept}
    for entry in dict.fromkeys(wanted):
        if entry not in present:
            add_initiator(edit.document, target, entry)
