"""The `backups restore-identity` action, for disks that have outlived their state directory."""

import logging
from collections.abc import Collection
from typing import Annotated, Literal

from pydantic import Field

from ....backup.catalog import Catalog, absent_warnings, lost_identities, unconfirmed_disks
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....server.reload.change import Subject
from ....state.store import StateReader
from ....util.errors import UsageError
from ...control.command_line import command_line
from ...control.requests import describe_disks
from ..action import Action, Button, Text
from ..backups.twins import inherit_backups
from ..configs import listed, require_disk
from ..context import ActionContext, Outcome, change
from ..result_lines import NextStep
from .other_copies import absent_from, backups_everywhere


class RestoreIdentity(Action):
    """Give disks the serial numbers and WWNs that they had before the state directory was lost.

    The identities are taken from the backups in the destinations that `backups list` shows. The
    data is not changed, and reservations are not restored. Do not run this on a copy of a server,
    because initiators treat two disks with the same identity as one disk.
    """

    command = "backups restore-identity"
    summary = "Restore lost serial numbers and WWNs."
    button = Button("remedy", "Restore identity", "Restore the former identity", "Apply")

    action: Literal["restore-identity"] = "restore-identity"
    disk: Annotated[
        tuple[Text, ...],
        Field(description="Only this disk, even if it has no alert. Can be repeated."),
    ] = ()
    keep_current: Annotated[
        bool, Field(description="Keep the current identities, and only clear the alert.")
    ] = False
    force: Annotated[bool, Field(description="Proceed even if initiators are connected.")] = False

    def run(self, context: ActionContext) -> Outcome:
        config = context.load()
        names = [require_disk(config, context.file, name) for name in self.disk]
        records = load_records(StateReader(config.server.state_dir))
        backups = backups_everywhere(context, config).backups
        catalog = Catalog(backups, records)
        disks = names or unconfirmed_disks(config, records)
        lost = lost_identities(config, catalog, disks, by_name=bool(names))
        if (missing := [name for name in names if name not in lost]) or not lost:
            for text in absent_warnings(absent_from(config, backups), None):
                context.inform(logging.WARNING, text)
            which = describe_disks(missing) if missing else "any disk"
            raise UsageError(
                f"no backup in a known destination has a lost identity of {which}; if"
                " the backups are elsewhere, connect their drive or set backup_folder"
            )
        identities = {
            name: {} if self.keep_current else lost_identity.entry
            for name, lost_identity in lost.items()
        }
        response = context.ask(
            config,
            "restore_identity",
            identities=identities,
            force=self.force,
            dry_run=context.dry_run,
        )
        for name in lost:
            if records[name].began_empty and not self.keep_current:
                text = (
                    f'Disk "{name}" was created empty, so it lacks the data of that identity,'
                    " unless you have since replaced its image. With that identity, retention will"
                    " delete the earlier backups as new ones are made, so restore any data that"
                    " you need before the next backup."
                )
                context.inform(logging.WARNING, text)
        action, which = ("kept", "current") if self.keep_current else ("changed", "former")
        lines, changes = [], []
        for name, lost_identity in lost.items():
            identity = lost_identity.current if self.keep_current else lost_identity.former
            text = (
                f"its {which} serial number {identity.serial} and WWN {identity.logical_unit_name}"
            )
            users = () if self.keep_current else response.get("users", {}).get(name, ())
            changes.append(change(action, Subject("disk", name), [f"It will have {text}"], users))
            lines.append(f'Disk "{name}" has {text}.')
        if not self.keep_current:
            context.explain("The data will not be changed. Do not continue on a copy of a server.")
            without_data = _disks_without_data(config, catalog, but=lost)
            lines.append(_next_step(context, without_data))
            if without_data:
                context.explain(f"Afterwards, {_still_to_restore(without_data)}.")
        if context.dry_run:
            outcome = Outcome(changes=tuple(changes), harmful=tuple(response["harmful"]))
            return outcome.with_result(disks=[*lost])
        if not self.keep_current:
            inherit_backups(config, backups)
        return Outcome(tuple(lines)).with_result(disks=[*lost])


def _disks_without_data(config: Config, catalog: Catalog, but: Collection[str]) -> list[str]:
    """Return the disks, other than those in `but`, that may still need their data restored.

    These have a lookalike in a backup, and either were created empty or have never been served.
    """
    names = []
    for name, disk in config.disks.items():
        if name in but or not disk.is_backed_up:
            continue
        record = catalog.records.get(name, IdentityRecord())
        is_missing = not record.was_served and catalog.copies(name, disk.path).lookalikes
        if is_missing or catalog.earlier_disks(name, disk.path, record):
            names.append(name)
    return names


def _still_to_restore(disks: list[str]) -> str:
    names = listed([f'"{disk}"' for disk in disks])
    return f"{'disk' if len(disks) == 1 else 'disks'} {names} may still need a restore"


def _next_step(context: ActionContext, without_data: list[str]) -> NextStep:
    """Return advice on when to reconnect the initiators, given the disks still `without_data`."""
    if without_data:
        how = context.wording(
            cli=f"To see how, run: {command_line('status', str(context.file))}",
            web="The alerts show how.",
        )
        why = _still_to_restore(without_data)
        return NextStep(f"Do not reconnect the initiators yet, because {why}. {how}")
    where = context.wording(cli="`status`", web="the Overview")
    return NextStep(
        f"If {where} shows no alert about a disk, reconnect the initiators, and then make a new"
        " backup."
    )
