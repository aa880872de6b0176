"""Who may connect."""

import logging
from typing import Annotated, Literal, Self

from ...config.edit import add_initiator, remove_initiator
from ...config.iscsi_names import check_form, copied_names
from ...config.load import config_error
from ...config.model import Config
from ...server.access.acl import ConfiguredTargets
from ...util.errors import UsageError
from .action import Action, Button, FormField, Target, Text
from .configs import require_target
from .context import ActionContext, Outcome
from .reservations import read_reservations


class Admit(Action):
    """Admit INITIATOR (its iSCSI name) to a target. It is added to the config."""

    command = "allow"
    summary = "Admit an initiator."
    button = Button("refused initiator", "Admit", "Admit {initiator}", "Admit it")

    action: Literal["admit"] = "admit"
    initiator: Annotated[Text, FormField("Name of the initiator")]
    target: Target = None

    def run(self, site: ActionContext) -> Outcome:
        with site.edit() as edit:
            target = require_target(edit.config, site.file, self.target)
            try:
                names = [check_form(name) for name in copied_names(self.initiator)]
                if not names:
                    raise ValueError("has no name; write the iSCSI name of the initiator")
            except ValueError as error:
                key = ("targets", target, "initiators")
                raise config_error(site.file, key, f"{self.initiator!r} {error}") from None
            for name in names:
                if ConfiguredTargets(edit.config).admit(target, name, address="") is None:
                    add_initiator(edit.document, target, name)
            return site.apply(edit, f"{target} admits {', '.join(names)}")

    def from_page(self, site: ActionContext) -> Self:
        """Strangers choose their names. One that is called `a,b` must not admit two others."""
        if len(copied_names(self.initiator)) > 1:
            raise UsageError(f"{self.initiator!r} has several names; admit one after the other")
        return self


class Deny(Action):
    """Remove INITIATOR from the initiators of a target.

    INITIATOR is a name, a pattern, an address or a network, as it is in the config. The running
    server asks initiators that are not admitted any more to log out. Their reservations stay: the
    command names the disks, and how to free them.
    """

    command = "deny"
    summary = "Stop admitting an initiator."

    action: Literal["deny"] = "deny"
    initiator: Text
    target: Target = None

    def run(self, site: ActionContext) -> Outcome:
        with site.edit() as edit:
            target = require_target(edit.config, site.file, self.target)
            rules = list(map(str, edit.config.targets[target].initiators))
            removed = remove_initiator(edit.document, target, self.initiator)
            if not removed:
                message = f"does not have {self.initiator!r}; it has {', '.join(rules) or 'nobody'}"
                raise config_error(site.file, ("targets", target, "initiators"), message)
            left = [rule for index, rule in enumerate(rules) if index not in removed]
            outcome = site.apply(edit, f"{target} admits {', '.join(left) or 'nobody'}")
        if outcome.config is not None:
            _warn_of_reservations(site, outcome.config)
        return outcome


def _warn_of_reservations(site: ActionContext, config: Config) -> None:
    """Name the disks that hosts have reserved which `config` does not admit any more."""
    from ..status.disk_problems import held_by_removed  # imports most of the server

    targets = ConfiguredTargets(config)
    for disk in read_reservations(config)[0]:
        holders = {one["initiator"] for one in disk["registrations"] if one["holder"]}
        problem = held_by_removed(holders, disk["disk"], targets, str(site.file))
        if problem is not None:
            site.tell(logging.WARNING, f"{problem.text} {problem.remedy}")
            site.tell(logging.WARNING, f"  {problem.command}")
