"""The `backups restore-identity` action, for disks that have outlived their state directory."""

import logging
from typing import Annotated, Literal

from pydantic import Field

from ....backup.catalog import Catalog, absent_warnings, lost_identities, unconfirmed_disks
from ....disks.identity.document import load_records
from ....server.reload.change import Subject
from ....state.store import StateReader
from ....util.errors import UsageError
from ...control.requests import describe_disks
from ..action import Action, Button, Text
from ..configs import require_disk
from ..context import ActionContext, Outcome, change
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
        backups = backups_everywhere(context, config)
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
            lines.append("Reconnect the initiators, and then make a new backup.")
        if context.dry_run:
            outcome = Outcome(changes=tuple(changes), harmful=tuple(response["harmful"]))
            return outcome.with_result(disks=[*lost])
        return Outcome(tuple(lines)).with_result(disks=[*lost])
