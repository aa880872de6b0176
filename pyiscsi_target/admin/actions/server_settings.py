"""The action that changes the settings in [server], and the CHAP secrets for discovery."""

import logging
from contextlib import ExitStack
from dataclasses import replace
from typing import Annotated, Literal

import tomlkit
from pydantic import Field, SecretStr

from ...config.editing.edit import set_nested_key
from ...config.model import ServerConfig
from ...config.tables.fields import Effect
from ..hosting.grants.plan import directory_needs
from .action import Action, Button, Force, FormField, FromStdin
from .applying import apply_edit
from .context import ActionContext, Outcome
from .pending_force import EditedKey
from .settings import (
    Reset,
    Set,
    confine,
    new_paths,
    nothing_to_change,
    parse_changes,
    write_changes,
)
from .targets.chap import ChapChange, ChapUser, Switch, changed_authentication


def _field(label: str, choices: str) -> FormField:
    return FormField(label, choices=choices, group="Discovery")


class ChangeServer(Action):
    """Change the settings of the server, such as `--set advertise=192.0.2.1`.

    Values are those of the config file, so a relative path starts at its directory. A setting that
    requires a restart is saved, and the server keeps the old value until then. With both
    --discovery-stdin and --discovery-mutual-stdin, standard input has two lines, in that order.
    """

    command = "settings change"
    summary = "Change the server's settings, or CHAP for discovery."
    button = Button("server", "Edit", "Change the server's settings", "Apply")

    action: Literal["change-settings"] = "change-settings"
    discovery_chap: Annotated[
        Switch,
        Field(description="`on` requires a secret; `off` also turns off mutual CHAP."),
        _field("CHAP for discovery", "chap"),
    ] = None
    discovery_user: Annotated[
        ChapUser | None,
        Field(description="CHAP user name.  [default: the current name, or `initiator`]"),
        _field("Discovery user name", "chap user"),
    ] = None
    discovery_secret: Annotated[
        SecretStr | None,
        Field(description="The CHAP secret for discovery, which replaces all existing ones."),
        FromStdin("--discovery-stdin", "Discovery secret", "Read the secret from standard input."),
        _field("Discovery secret", "chosen secret"),
    ] = None
    discovery_mutual_chap: Annotated[
        Switch,
        Field(description="Turn mutual (reverse) CHAP for discovery on or off."),
        _field("Mutual CHAP", "mutual chap"),
    ] = None
    discovery_mutual_user: Annotated[
        ChapUser | None,
        Field(description="Mutual CHAP user name.  [default: the current name, or `target`]"),
        _field("Mutual CHAP user", "mutual user"),
    ] = None
    discovery_mutual_secret: Annotated[
        SecretStr | None,
        Field(description="The secret with which the server authenticates itself."),
        FromStdin(
            "--discovery-mutual-stdin",
            "Mutual CHAP secret",
            "Read the mutual secret from standard input.",
        ),
        _field("Mutual CHAP secret", "chosen secret"),
    ] = None
    set: Set = ()
    reset: Reset = ()
    force: Force = False

    def run(self, context: ActionContext) -> Outcome:
        changes = parse_changes(context, ServerConfig, self.set, self.reset)
        chap = ChapChange(
            self.discovery_chap, self.discovery_user, self.discovery_secret, "discovery_secret"
        )
        mutual = ChapChange(
            self.discovery_mutual_chap,
            self.discovery_mutual_user,
            self.discovery_mutual_secret,
            "discovery_mutual_secret",
        )
        if not (changes or chap.is_given or mutual.is_given):
            raise nothing_to_change(context)
        deferred = tuple(
            changed_setting.key
            for changed_setting in changes
            if Effect.RESTARTS in changed_setting.field.metadata
        )
        with ExitStack() as files, context.edit() as edit:
            server, table = edit.config.server, edit.document.setdefault("server", tomlkit.table())
            write_changes(table, changes)
            keys = changed_authentication(
                context, server.discovery, "discovery", chap, mutual, files
            )
            for key, value in keys.items():
                set_nested_key(table, ("discovery", key), value)
            new = edit.draft()[1]
            paths = new_paths(changes, server, new.server)
            confine(context, edit, new, paths)
            if keys.get("chap"):
                text = "Initiators will need this secret for discovery. Logins are not affected."
                context.inform(logging.WARNING, text)
            named = {
                directory: need
                for path in paths
                for directory, need in directory_needs(path).items()
            }
            context = replace(context, deferred_keys=deferred)
            return apply_edit(
                context,
                edit,
                "Changed the settings.",
                force=self.force,
                delete_secrets=True,
                named=named,
                forced_keys=[EditedKey(("server", setting.key)) for setting in changes],
            )
